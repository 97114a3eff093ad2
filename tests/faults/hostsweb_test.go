package faults_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/outbox"
)

// The kinds of work, with their names in the report. The two waits are orders too, and differ only in how they call Result.
// scripts/faultreport finds the baseline by the name of rawWork.
const (
	rawWork      = "plain driver"
	commitWork   = "commit"
	orderWork    = "order"
	waitWork     = "wait"
	longWaitWork = "wait with deadline"
	requestWork  = "request"
	limitedWork  = "limited run"
	tickWork     = "scheduled run"
	eventWork    = "event"
)

const (
	succeeded = "DONE"
	queueID   = "queue"
)

// webCall is a line that asks the web process for one operation.
type webCall struct {
	Work   string
	Number int // within the kind of work
}

func (c webCall) id() string { return fmt.Sprint(c.Work, " ", c.Number) }

// journalID is the execution that a commit changes.
func (c webCall) journalID() string { return fmt.Sprint("journal ", c.Number/50) }

// parcels is the number of steps of a limited run. Few runs exceed the quota, so that the limit soon clears a fault's backlog.
func (c webCall) parcels() int {
	if c.Number%4 == 0 {
		return packingConcurrency + 1
	}
	return 1
}

// shopJournal is an execution that lists its commits.
type shopJournal struct {
	mongostore.Header
	Commits []int
}

// web is the process that submits all work. In a busy client, chance decides which call gets a dead connection, so the baseline
// and the two kinds of wait each have a client that does nothing else.
type web struct {
	*shop
	clients map[string]*shop // by kind of work
}

func runWeb(uri string) error {
	w := web{clients: map[string]*shop{}}
	for _, work := range []string{orderWork, waitWork, longWaitWork, rawWork} {
		s, err := openShop(uri, -1)
		if err != nil {
			return err
		}
		w.clients[work] = s
	}
	w.shop = w.clients[orderWork]
	for calls := json.NewDecoder(os.Stdin); ; {
		var call webCall
		if err := calls.Decode(&call); err != nil {
			return err
		}
		go func() {
			outcome, err := w.perform(context.Background(), call)
			reportOutcome(call.id(), outcome, err)
		}()
	}
}

func reportOutcome(id, outcome string, err error) {
	if err != nil {
		outcome = "error: " + err.Error()
	}
	emit(flowEvent{Kind: callReturned, Run: id, Value: outcome})
}

// perform repeats each call until it is acknowledged. The calls have no deadline, so the library must replace dead connections.
func (w web) perform(ctx context.Context, call webCall) (outcome string, err error) {
	id := call.id()
	switch call.Work {
	case rawWork:
		return succeeded, retryAfterFaults(func() error { return w.writeWithDriver(ctx, id) })
	case commitWork:
		return succeeded, retryAfterFaults(func() error { return w.commit(ctx, call) })
	case eventWork:
		opts := outbox.PublishOptions{ID: id, Key: strconv.Itoa(call.Number % 4)}
		publish := func(ctx context.Context) error { return w.bus.Publish(ctx, opts, shopEvent{}) }
		return succeeded, retryAfterFaults(func() error { return w.events.Transaction(ctx, publish) })
	case requestWork:
		var position int
		err := retryAfterFaults(func() error { return w.engine.Ask(ctx, queueID, appendRequest, id, id, &position) })
		return strconv.Itoa(position), err
	case limitedWork:
		if err := retryAfterFaults(func() error { _, err := w.packing.Start(ctx, id, call.parcels()); return err }); err != nil {
			return "", err
		}
		return awaitStatus(ctx, w.packing.Handle(id))
	}
	return w.order(ctx, call)
}

// writeWithDriver is the baseline: a majority write with the timeout that the library gives to its own commands.
func (w web) writeWithDriver(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	_, err := w.clients[rawWork].db.Collection(rawCollection).UpdateByID(ctx, id, bson.M{"$set": bson.M{"times": 1}}, upsert)
	return err
}

func (w web) commit(ctx context.Context, call webCall) error {
	var j shopJournal
	opts := mongostore.UpdateOptions{EventID: call.id(), Create: true}
	_, err := w.store.Update(ctx, call.journalID(), &j, opts, func(*mongostore.Changes) error {
		j.Commits = append(j.Commits, call.Number)
		return nil
	})
	return err
}

// isRefused and isCancelled each select one order in six.
func (c webCall) isRefused() bool   { return c.Number%6 == 1 }
func (c webCall) isCancelled() bool { return c.Number%6 == 4 }

func (w web) order(ctx context.Context, call webCall) (status string, err error) {
	o := shopOrder{ID: call.id(), IsRefused: call.isRefused()}
	if call.isCancelled() {
		o.Delay = time.Second
	}
	if err := retryAfterFaults(func() error { _, err := w.orders.Start(ctx, o.ID, o); return err }); err != nil {
		return "", err
	}
	if call.isCancelled() {
		time.Sleep(rand.N(o.Delay * 5 / 4)) // sometimes too late
		if err := retryAfterFaults(func() error { return w.engine.Cancel(ctx, o.ID) }); err != nil && !errors.Is(err, flow.ErrFinished) {
			return "", err
		}
	}
	if call.Work == longWaitWork {
		ctx, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		return awaitStatus(ctx, w.clients[call.Work].orders.Handle(o.ID))
	}
	return awaitStatus(ctx, w.clients[call.Work].orders.Handle(o.ID))
}

// awaitStatus does not retry, because Result must outlast an outage.
func awaitStatus(ctx context.Context, run *flow.Handle[bool]) (string, error) {
	_, err := run.Result(ctx)
	switch {
	case errors.Is(err, flow.ErrCancelled):
		return "CANCELLED", nil
	case errors.As(err, new(*flow.WorkflowError)):
		return "FAILED", nil
	}
	return succeeded, err
}
