package faults_test

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

const (
	envRequestsWorker = "MONGOSTORE_TEST_REQUESTS_WORKER" // if set, a worker process serves TestRequestsSurviveKills

	ledgerID, appendRequest = "ledger", "append"

	requestKeys           = 1000 // a run deduplicates no more
	requestsPerRound      = 100
	requestsPerGeneration = 7
	heldRequestInRound    = 30
	callersPerWorker      = 6
)

// The places at which a request waits for the test's fault.
const (
	heldInStep = iota
	heldAfterSetState
	heldAfterAnswer
	heldPlaces
)

// askCall is a call of Ask, and its payload. The copies of a request differ, so a reply shows which one was applied.
type askCall struct{ Key, Copy int }

func (a askCall) id() callID { return callID{ledgerID, fmt.Sprintf("%d/%d", a.Key, a.Copy)} }

// ledgerReply is the entry that a request has appended, and its position from 1.
type ledgerReply struct {
	Position int
	Entry    string // "<key>/<copy>/<result of the step, if any>"
}

// askOutcome is the result of an askCall, and the state that its caller read next.
type askOutcome struct {
	Reply      ledgerReply
	HasNoReply bool
	Error      string // any other error that no fault explains
	State      int    // the number of entries
}

// requestsCommand is a line from the test, with either a call or the clock's new offset.
type requestsCommand struct {
	Ask         *askCall
	ClockOffset time.Duration
}

// offsetClock follows the real time, so that a lease whose reply was lost expires without the test's help.
type offsetClock struct{ offset atomic.Int64 }

func (c *offsetClock) Now() time.Time { return time.Now().Add(time.Duration(c.offset.Load())) }

// requestsWorker is a process that both sends and answers requests.
type requestsWorker struct {
	flowWorker
	clock offsetClock
	calls chan askCall
}

func runRequestsWorker(uri string) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri), flowClientOptions())
	if err != nil {
		return err
	}
	w := &requestsWorker{calls: make(chan askCall, requestKeys)}
	store, err := mongostore.New(client, mongostore.Config{Database: flowDatabase, Clock: &w.clock})
	if err != nil {
		return err
	}
	if w.engine, err = flow.New(store, flow.Options{LeaseFor: 3 * time.Second, PollEvery: 100 * time.Millisecond}); err != nil {
		return err
	}
	flow.Register(w.engine, ledgerID, w.keepLedger)
	for range callersPerWorker {
		go w.makeCalls()
	}
	go w.readCommands()
	return w.engine.Run(context.Background())
}

// readCommands reads commands, and the keys of the held requests that may continue. It ends the process with the test's.
func (w *requestsWorker) readCommands() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var command requestsCommand
		switch err := json.Unmarshal(lines.Bytes(), &command); {
		case err != nil:
			w.release(lines.Text()).open()
		case command.Ask != nil:
			w.calls <- *command.Ask
		default:
			w.clock.offset.Store(int64(command.ClockOffset))
		}
	}
	os.Exit(1)
}

func (w *requestsWorker) makeCalls() {
	ctx := context.Background()
	for call := range w.calls {
		var o askOutcome
		err := retryAfterFaults(func() error {
			return w.engine.Ask(ctx, ledgerID, appendRequest, call, strconv.Itoa(call.Key), &o.Reply)
		})
		if o.HasNoReply = errors.Is(err, flow.ErrNoReply); o.HasNoReply || err == nil {
			err = retryAfterFaults(func() error { _, err := w.engine.State(ctx, ledgerID, &o.State); return err })
		}
		if err != nil {
			o.Error = err.Error()
		}
		text, _ := json.Marshal(o) // its fields always encode
		emit(flowEvent{Kind: callReturned, Run: ledgerID, Call: call.id().name, Value: string(text)})
	}
}

func retryAfterFaults(call func() error) error {
	final := []error{
		nil, flow.ErrNoReply, flow.ErrFinished, flow.ErrTooManySignals, mongostore.ErrNotFound, mongostore.ErrInvalid, mongostore.ErrDamaged,
	}
	for ; ; time.Sleep(20 * time.Millisecond) {
		if err := call(); slices.ContainsFunc(final, func(target error) bool { return errors.Is(err, target) }) {
			return err
		}
	}
}

// keepLedger is the workflow under test. It appends an entry for each request, and returns all entries at a negative key.
func (w *requestsWorker) keepLedger(c *flow.Context, entries []string) ([]string, error) {
	c.SetState(len(entries)) // each replay thus begins with a state that is older than the stored one
	for range requestsPerGeneration {
		var key int
		var stepErr error
		err := flow.Answer(c, appendRequest, 0, func(call askCall) ledgerReply {
			var drawn string
			if key = call.Key; key < 0 {
				return ledgerReply{}
			}
			if key%5 == 0 {
				drawn, stepErr = flow.Step(c, fmt.Sprint("draw ", len(entries)), func(context.Context) (string, error) {
					w.holdAt(heldInStep, call.Key)
					return rand.Text()[:6], nil
				}, flow.StepOptions{MayRepeatAfterCrash: key/requestsPerRound%2 == 1})
			}
			entries = append(entries, call.id().name+"/"+drawn)
			c.SetState(len(entries))
			w.holdAt(heldAfterSetState, key)
			return ledgerReply{len(entries), entries[len(entries)-1]}
		})
		if err = errors.Join(err, stepErr); err != nil || key < 0 {
			return entries, err
		}
		w.holdAt(heldAfterAnswer, key)
	}
	return nil, flow.ContinueAsNew(entries)
}

// holdAt makes one request of each round wait for the test. The rounds take the places in turn.
func (w *requestsWorker) holdAt(place, key int) {
	if key%requestsPerRound == heldRequestInRound && key/requestsPerRound%heldPlaces == place {
		emit(flowEvent{Kind: attemptHeld, Run: strconv.Itoa(key)})
		<-w.release(strconv.Itoa(key)).opened
	}
}
