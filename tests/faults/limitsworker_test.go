package faults_test

import (
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"os"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
)

const (
	envLimitsRuns    = "MONGOSTORE_TEST_LIMITS_RUNS"    // SCENARIO=limits sets it and envFlowTopology; the test is then recorded
	envLimitsProxies = "MONGOSTORE_TEST_LIMITS_PROXIES" // a proxyDialer as JSON; if set, a worker serves TestLimitsSurviveKills

	limitedWorkflow = "job"
	openingGate     = "opening" // no attempt in workLimit succeeds until the test has released this
	faultGate       = "faults"  // no attempt in limitedInput.HeldLimit ends until the test has released this
)

// The limits under test. Each run takes a slot of runLimit, and most steps take one of the others.
const (
	runLimit, workLimit, askLimit = "jobs", "work", "model"
	askRate, askPeriod            = 50, 2 * time.Second
)

// A second queue has limits of the same names, which are split at any size. Its rate applies to each key.
const (
	splitQueue                               = "split"
	splitRunConcurrency, splitKeyConcurrency = 10, 3
	splitWorkConcurrency, splitAskRate       = 3, 3
)

// The recorded test has more slots, so that its passes and commits share the cost of more runs.
// Steps in workLimit stall for the first two fifths of each stallCycle. All slots then fill up, so one too many would show.
var runConcurrency, keyConcurrency, workConcurrency, stallCycle = func() (int, int, int, time.Duration) {
	if os.Getenv(envLimitsRuns) != "" {
		return 500, 8, 80, 10 * time.Second
	}
	return 100, 3, 20, 2 * time.Second
}()

// limitedInput is the input of a run.
type limitedInput struct {
	Queue, Key     string
	Priority       int
	Asks, Works    int           // the numbers of parallel steps in askLimit, and then in workLimit
	AskCosts       []int         // one for each step in askLimit, or nil for tickets without a cost
	Sleep          time.Duration // between the two
	HeldLimit      string
	IsNeverStopped bool // the test neither cancels nor terminates it
}

// proxyDialer maps the address of each server to that of its proxy. A client learns the servers' own addresses from the replica set.
type proxyDialer map[string]string

func (d proxyDialer) DialContext(ctx context.Context, network, addr string) (net.Conn, error) {
	proxy, ok := d[addr]
	if !ok {
		return nil, fmt.Errorf("%s has no proxy", addr)
	}
	return new(net.Dialer).DialContext(ctx, network, proxy)
}

type attemptNumberKey struct{}

var limitsByQueue = map[string]map[string]flow.Limit{
	"": {
		runLimit:  {Total: flow.Quota{Concurrency: runConcurrency}, PerKey: flow.Quota{Concurrency: keyConcurrency}},
		workLimit: {Total: flow.Quota{Concurrency: workConcurrency}},
		askLimit:  {Total: flow.Quota{Rate: askRate, Per: askPeriod}},
	},
	splitQueue: {
		runLimit:  {Total: flow.Quota{Concurrency: splitRunConcurrency}, PerKey: flow.Quota{Concurrency: splitKeyConcurrency}},
		workLimit: {Total: flow.Quota{Concurrency: splitWorkConcurrency}},
		askLimit:  {PerKey: flow.Quota{Rate: splitAskRate, Per: askPeriod}},
	},
}

func newLimitsEngine(client *mongo.Client, queue string) (*flow.Engine, error) {
	log := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelError}))
	store, err := mongostore.New(client, mongostore.Config{Database: flowDatabase, OpTimeout: 3 * time.Second, Logger: log})
	if err != nil {
		return nil, err
	}
	return flow.New(store, flow.Options{
		Queue: queue, Limits: limitsByQueue[queue], LeaseFor: 2 * time.Second, PollEvery: 200 * time.Millisecond,
		Step: flow.StepOptions{Backoff: func(int) time.Duration { return 20 * time.Millisecond }},
		Interceptor: func(ctx context.Context, step flow.StepInfo, next func(context.Context) error) error {
			return next(context.WithValue(ctx, attemptNumberKey{}, step.Attempt))
		},
	})
}

// runLimitsWorker is the main function of a worker process.
func runLimitsWorker(uri, proxies string) error {
	var dialer proxyDialer
	if err := json.Unmarshal([]byte(proxies), &dialer); err != nil {
		return err
	}
	client, err := mongo.Connect(options.Client().ApplyURI(uri).SetDialer(dialer), flowClientOptions())
	if err != nil {
		return err
	}
	engine, err := newLimitsEngine(client, "")
	if err != nil {
		return err
	}
	splitEngine, err := newLimitsEngine(client, splitQueue)
	if err != nil {
		return err
	}
	set, err := limits.Open(splitEngine.Store())
	if err != nil {
		return err
	}
	set.SplitAtAnySize()
	w := &flowWorker{engine: engine}
	go w.readRequests()
	ended := make(chan error)
	for _, e := range []*flow.Engine{engine, splitEngine} {
		flow.Register(e, limitedWorkflow, w.job)
		go func() { ended <- e.Run(context.Background()) }()
	}
	return <-ended
}

// job is the workflow under test. Its first step has no ticket, and so shows that the run has its own slot.
func (w *flowWorker) job(c *flow.Context, in limitedInput) (bool, error) {
	activation := cryptorand.Text()
	inParallel := func(name, limit string, n int, work func(context.Context) error) error {
		return flow.ForEach(c, make([]struct{}, n), max(n, 1), func(c *flow.Context, i int, _ struct{}) error {
			var opts flow.StepOptions
			if limit != "" { // the branches of a run wait with different priorities
				opts.Ticket = flow.Ticket{Limit: limit, Key: in.Key, Priority: in.Priority + i%2}
			}
			if limit == askLimit && in.AskCosts != nil {
				opts.Ticket.Cost = in.AskCosts[i]
			}
			a := timedAttempt{Run: c.RunID(), Key: in.Key, Step: fmt.Sprint(name, " ", i), Limit: limit, Activation: activation}
			a.Queue, a.IsNeverStopped, a.Cost = in.Queue, in.IsNeverStopped, opts.Ticket.Cost
			return flow.Do(c, a.Step, func(ctx context.Context) error {
				end := measure(ctx, a)
				if limit != "" && limit == in.HeldLimit {
					<-w.release(faultGate).opened
				}
				err := work(ctx)
				end(err)
				return err
			}, opts)
		})
	}
	err := inParallel("begin", "", 1, func(context.Context) error { return nil })
	if err == nil {
		err = inParallel("ask", askLimit, in.Asks, func(context.Context) error { return failOneIn(10) })
	}
	if err == nil && in.Sleep > 0 {
		err = flow.Sleep(c, "sleep", in.Sleep)
	}
	if err == nil {
		err = inParallel("work", workLimit, in.Works, w.workForAWhile)
	}
	emit(flowEvent{Kind: runReturned, Run: c.RunID()})
	return true, err
}

// workForAWhile ignores ctx once it has passed the gate, so that an attempt goes on after its lease is lost.
func (w *flowWorker) workForAWhile(ctx context.Context) error {
	gate := w.release(openingGate).opened
	select {
	case <-gate:
	case <-ctx.Done():
	}
	select {
	case <-gate:
	default: // on a busy machine, attempts without a lease would take all workers before the quotas are full
		return ctx.Err()
	}
	time.Sleep(10*time.Millisecond + rand.N(80*time.Millisecond))
	if rand.IntN(200) == 0 { // long enough to outlive a lease, or the time in which an activation notices Terminate
		time.Sleep(rand.N(3 * time.Second))
	}
	time.Sleep(time.Until(time.Now().Truncate(stallCycle).Add(stallCycle * 2 / 5)))
	return failOneIn(10)
}

// measure reports when an attempt begins, loses its lease and ends.
func measure(ctx context.Context, a timedAttempt) (end func(error)) {
	a.Began = time.Now().UnixNano()
	a.ID, a.Process, a.Number = cryptorand.Text(), os.Getpid(), ctx.Value(attemptNumberKey{}).(int)
	hasLostLease := func() bool { return errors.Is(context.Cause(ctx), mongostore.ErrLeaseLost) }
	if hasLostLease() {
		a.LostLease = a.Began
	}
	emit(flowEvent{Timed: &a})
	stop := context.AfterFunc(ctx, func() {
		if hasLostLease() {
			emit(flowEvent{Timed: &timedAttempt{ID: a.ID, LostLease: time.Now().UnixNano()}})
		}
	})
	return func(err error) {
		emit(flowEvent{Timed: &timedAttempt{ID: a.ID, Ended: time.Now().UnixNano(), HasFailed: err != nil}})
		stop()
	}
}
