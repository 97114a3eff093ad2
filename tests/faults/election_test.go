package faults_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// longestElection is the time that MongoDB's manual allows for an election with default settings.
const longestElection = 12 * time.Second

// electionSymptoms are the ways in which a client can experience an election. Each function begins one.
var electionSymptoms = map[string]func(*mongotest.Proxy){
	"no server": func(p *mongotest.Proxy) { p.Refuse(true); p.CutAll() },
	"not primary": func(p *mongotest.Proxy) {
		const notWritablePrimary = 10107
		p.OnRequest(mongotest.Always(mongotest.Reject(notWritablePrimary)))
	},
	"silence": func(p *mongotest.Proxy) { p.OnRequest(mongotest.Always(mongotest.Drop)) },
}

// election is a client with default settings, whose server is unavailable for longestElection after the first call of begin.
type election struct {
	client   *mongo.Client
	database string
	log      *slog.Logger
	begin    func()
	ended    chan struct{}
}

func newElection(t *testing.T, cluster *mongotest.Cluster, database string, symptom func(*mongotest.Proxy)) *election {
	t.Helper()
	proxy := mongotest.NewProxy(t, cluster.Node(0).Addr())
	e := &election{
		client: mongotest.Connect(t, cluster.URI(), mongotest.Through(proxy)), database: database, ended: make(chan struct{}),
		log: slog.New(slog.NewTextHandler(t.Output(), nil)),
	}
	e.begin = sync.OnceFunc(func() {
		symptom(proxy)
		time.AfterFunc(longestElection, func() {
			proxy.Refuse(false)
			proxy.OnRequest(nil)
			close(e.ended)
		})
	})
	return e
}

func (e *election) store(t *testing.T) *mongostore.Store {
	t.Helper()
	store, err := mongostore.New(e.client, mongostore.Config{Database: e.database, Logger: e.log, RelayKinds: mongostore.KindOutbox})
	require.NoError(t, err)
	return store
}

// The scenarios mostly wait, so they all run at once.
func TestAnElectionRepeatsNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "belongs to make test/faults")
	cluster := mongotest.Start(t, mongotest.Options{ReplicaSet: true})
	scenarios := map[string]func(*testing.T, *election){
		"a step is running":                stepRunsDuringElection,
		"a handler loads and commits":      func(t *testing.T, e *election) { t.Helper(); handlerCallsTheStoreDuringElection(t, e, nil) },
		"a child starts":                   childStartsAsElectionBegins,
		"a step fails":                     stepFailsAsElectionBegins,
		"a step loads":                     stepLoadsDuringElection,
		"a step emits":                     stepEmitsDuringElection,
		"a transactional handler succeeds": transactionalHandlerSucceedsAsElectionBegins,
	}
	declined := errors.New("declined")
	results := map[string]error{
		"delivered": nil, "retried": mongostore.RetryAfter(time.Hour, declined), "buried": mongostore.Permanent(declined),
	}
	for outcome, result := range results {
		scenarios["a bus has "+outcome] = func(t *testing.T, e *election) { handlerEndsAsElectionBegins(t, e, startBus, result, outcome) }
		scenarios["a relay has "+outcome] = func(t *testing.T, e *election) { handlerEndsAsElectionBegins(t, e, startRelay, result, outcome) }
	}
	var subtests concurrentSubtests
	defer subtests.Wait()
	subtests.run(t, "no server/a handler allocates sequence numbers", func(t *testing.T) {
		emits := []mongostore.Emit{{Event: json.RawMessage(`2`)}}
		handlerCallsTheStoreDuringElection(t, newElection(t, cluster, "emits", electionSymptoms["no server"]), emits)
	})
	var databases atomic.Int64
	for symptomName, symptom := range electionSymptoms {
		for name, scenario := range scenarios {
			subtests.run(t, symptomName+"/"+name, func(t *testing.T) {
				scenario(t, newElection(t, cluster, fmt.Sprint("election", databases.Add(1)), symptom))
			})
		}
	}
}

// startWorker starts a relay or a bus that has one entry to deliver, and returns a function that counts the entries not yet completed.
type startWorker func(t *testing.T, e *election, maxAttempts int, handle func() error, observe func(mongostore.RelayEvent)) func() int

func handlerEndsAsElectionBegins(t *testing.T, e *election, start startWorker, result error, wantOutcome string) {
	t.Helper()
	maxAttempts, wantLeft := 1, 0
	if result != nil {
		maxAttempts, wantLeft = 2, 1
	}
	var calls atomic.Int64
	events := make(chan string, 100)
	left := start(t, e, maxAttempts, func() error {
		calls.Add(1)
		e.begin()
		return result
	}, func(event mongostore.RelayEvent) { events <- event.What })

	require.Equal(t, "claimed", mongotest.Receive(t, events))
	require.Equal(t, wantOutcome, mongotest.Receive(t, events))
	mongotest.Receive(t, e.ended)
	require.Eventually(t, func() bool { return left() == wantLeft }, mongotest.Timeout, 100*time.Millisecond)
	require.EqualValues(t, 1, calls.Load())
	require.Empty(t, events)
}

type electionEvent struct{}

func (electionEvent) EventType() string { return "election" }

func startBus(t *testing.T, e *election, maxAttempts int, handle func() error, observe func(mongostore.RelayEvent)) func() int {
	t.Helper()
	return e.runBus(t, outbox.SubscribeOptions{MaxAttempts: maxAttempts}, handle, observe, electionEvent{})
}

// The key's second event makes the completion of the first send a command outside the transaction.
func transactionalHandlerSucceedsAsElectionBegins(t *testing.T, e *election) {
	t.Helper()
	outcomes := make(chan string, 100)
	observe := func(event mongostore.RelayEvent) {
		if event.What == "delivered" || event.What == "buried" {
			outcomes <- event.What
		}
	}
	opts := outbox.SubscribeOptions{Transactional: true, MaxAttempts: 1}
	e.runBus(t, opts, func() error { e.begin(); return nil }, observe, electionEvent{}, electionEvent{})
	require.Equal(t, "delivered", mongotest.Receive(t, outcomes))
	require.Equal(t, "delivered", mongotest.Receive(t, outcomes))
}

func (e *election) runBus(
	t *testing.T, opts outbox.SubscribeOptions, handle func() error, observe func(mongostore.RelayEvent), events ...outbox.Payload,
) func() int {
	t.Helper()
	store, err := outbox.New(e.client, outbox.Config{Database: e.database, Logger: e.log})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	bus, err := outbox.NewBus(store, outbox.BusConfig{Observe: observe})
	require.NoError(t, err)
	handler := func(context.Context, outbox.Event[electionEvent]) error { return handle() }
	require.NoError(t, outbox.Subscribe(bus, "h", handler, opts))
	publish := func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{Key: "k"}, events...)
	}
	require.NoError(t, store.Transaction(t.Context(), publish))
	mongotest.RunInBackground(t, bus.Run)
	return e.counter(t, "outbox_deliveries", map[string]any{"status": map[string]any{"$ne": "completed"}})
}

func startRelay(t *testing.T, e *election, maxAttempts int, handle func() error, observe func(mongostore.RelayEvent)) func() int {
	t.Helper()
	cfg := mongostore.RelayConfig{MaxAttempts: maxAttempts, Observe: observe}
	return e.runRelay(t, e.store(t), cfg, func(context.Context) error { return handle() })
}

// There are enough calls for some to share a batch.
func handlerCallsTheStoreDuringElection(t *testing.T, e *election, emits []mongostore.Emit) {
	t.Helper()
	const calls = 24
	type execution struct{ mongostore.Header }
	store, events := e.store(t), make(chan string, 100)
	observe := func(event mongostore.RelayEvent) {
		if event.Key == "x" {
			events <- event.What
		}
	}
	var isCalled atomic.Bool
	e.runRelay(t, store, mongostore.RelayConfig{MaxAttempts: 1, Observe: observe}, func(ctx context.Context) error {
		if isCalled.Swap(true) {
			return nil // one of emits
		}
		e.begin()
		errs := make([]error, calls)
		var running sync.WaitGroup
		for i := 0; i < calls; i += 2 {
			running.Go(func() { errs[i] = store.Load(ctx, "x", &execution{}) })
			created := &execution{mongostore.Header{ID: fmt.Sprint(i)}}
			running.Go(func() { _, errs[i+1] = store.Commit(ctx, created, mongostore.Changes{Emits: emits}) })
		}
		running.Wait()
		return errors.Join(errs...)
	})
	require.Equal(t, "claimed", mongotest.Receive(t, events))
	require.Equal(t, "delivered", mongotest.Receive(t, events))
}

func (e *election) runRelay(
	t *testing.T, store *mongostore.Store, cfg mongostore.RelayConfig, handle func(context.Context) error,
) func() int {
	t.Helper()
	require.NoError(t, store.Setup(t.Context()))
	changes := mongostore.Changes{Emits: []mongostore.Emit{{Event: json.RawMessage(`1`)}}}
	_, err := store.Commit(t.Context(), &struct{ mongostore.Header }{mongostore.Header{ID: "x"}}, changes)
	require.NoError(t, err)
	handlers := mongostore.Handlers{Outbox: func(ctx context.Context, _ mongostore.OutboxEntry) error { return handle(ctx) }}
	relay, err := store.NewRelay(handlers, cfg)
	require.NoError(t, err)
	mongotest.RunInBackground(t, relay.Run)
	exists := map[string]any{"$exists": true}
	return e.counter(t, "executions", map[string]any{"$or": []any{map[string]any{"outbox.0": exists}, map[string]any{"dead": exists}}})
}

// counter returns a function that counts the matching documents, or returns -1 after an error.
func (e *election) counter(t *testing.T, collection string, filter any) func() int {
	t.Helper()
	return func() int {
		n, err := e.client.Database(e.database).Collection(collection).CountDocuments(t.Context(), filter)
		if err != nil {
			return -1
		}
		return int(n)
	}
}

// runStep executes a run of one step, and returns the number of each attempt.
func (e *election) runStep(t *testing.T, opts flow.StepOptions, step func(context.Context) error) (attempts []int, _ error) {
	t.Helper()
	numbers := make(chan int, 100)
	intercept := func(ctx context.Context, info flow.StepInfo, next func(context.Context) error) error {
		numbers <- info.Attempt
		return next(ctx)
	}
	engine, err := flow.New(e.store(t), flow.Options{Interceptor: intercept})
	require.NoError(t, err)
	w := flow.Register(engine, "w", func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "step", step, opts) })
	for err = e.execute(t, engine, w); len(numbers) > 0; {
		attempts = append(attempts, <-numbers)
	}
	return attempts, err
}

// execute returns the error of a run of w, which must begin the election.
func (e *election) execute(t *testing.T, engine *flow.Engine, w *flow.Workflow[int, int]) error {
	t.Helper()
	require.NoError(t, engine.Setup(t.Context()))
	handle, err := w.Start(t.Context(), "run", 0)
	require.NoError(t, err)
	mongotest.RunInBackground(t, engine.Run)
	mongotest.Receive(t, e.ended)
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	_, err = handle.Result(ctx)
	return err
}

func stepRunsDuringElection(t *testing.T, e *election) {
	t.Helper()
	attempts, err := e.runStep(t, flow.StepOptions{}, func(ctx context.Context) error {
		time.Sleep(5 * time.Second)
		e.begin()
		<-e.ended
		return ctx.Err()
	})
	require.NoError(t, err)
	require.Equal(t, []int{1}, attempts)
}

func stepFailsAsElectionBegins(t *testing.T, e *election) {
	t.Helper()
	attempts, err := e.runStep(t, flow.StepOptions{MaxAttempts: 2}, func(context.Context) error {
		e.begin()
		return mongostore.RetryAfter(3*time.Second, errors.New("declined"))
	})
	require.ErrorContains(t, err, "declined")
	require.Equal(t, []int{1, 2}, attempts)
}

func stepEmitsDuringElection(t *testing.T, e *election) {
	t.Helper()
	attempts, err := e.runStep(t, flow.StepOptions{}, func(ctx context.Context) error {
		e.begin()
		return flow.Emit(ctx, "item")
	})
	require.NoError(t, err)
	require.Equal(t, []int{1}, attempts)
}

func stepLoadsDuringElection(t *testing.T, e *election) {
	t.Helper()
	store := e.store(t)
	attempts, err := e.runStep(t, flow.StepOptions{}, func(ctx context.Context) error {
		e.begin()
		if err := store.Load(ctx, "absent", &struct{ mongostore.Header }{}); !errors.Is(err, mongostore.ErrNotFound) {
			return err
		}
		return nil
	})
	require.NoError(t, err)
	require.Equal(t, []int{1}, attempts)
}

// If the start of the child ended the activation, the other branch's failed attempt would be forgotten.
func childStartsAsElectionBegins(t *testing.T, e *election) {
	t.Helper()
	engine, err := flow.New(e.store(t), flow.Options{})
	require.NoError(t, err)
	var calls atomic.Int64
	stepBegan := make(chan struct{})
	child := flow.Register(engine, "child", func(*flow.Context, int) (int, error) { return 0, nil })
	w := flow.Register(engine, "w", func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Parallel(c, func(c *flow.Context) error {
			return flow.Do(c, "charge", func(context.Context) error {
				if calls.Add(1) == 1 {
					close(stepBegan)
				}
				<-e.ended
				return errors.New("declined")
			}, flow.StepOptions{MaxAttempts: 2})
		}, func(c *flow.Context) error {
			if err := flow.Do(c, "before", func(context.Context) error { <-stepBegan; return nil }); err != nil {
				return err
			}
			e.begin()
			_, err := flow.RunChild(c, child, "child", 0)
			return err
		})
	})
	require.ErrorContains(t, e.execute(t, engine, w), "declined")
	require.EqualValues(t, 2, calls.Load())
}
