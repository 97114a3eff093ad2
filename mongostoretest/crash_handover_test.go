package mongostoretest

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/leasewatch"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// TestCrashAroundCommitsThatTakeOrEndALease lets its steps run an engine, because Drain accepts no handover.
func TestCrashAroundCommitsThatTakeOrEndALease(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	var crashes sync.Map
	var charges sync.Map // a fake service that applies each idempotency key once
	CrashAfterEachWrite(t, func(t testing.TB, _ *mongo.Client, db string, clock *Clock) App {
		t.Cleanup(charges.Clear)
		watch := leasewatch.New()
		client := connectWithWatch(t.(*process), watch, &crashes)
		drained, results := newApprovalEngine(t, client, db, clock, &charges)
		running, approval := newApprovalEngine(t, client, db, clock, &charges)
		start := func(ctx context.Context) error { _, err := approval.Start(ctx, "run-1", 0); return err }
		signal := func(ctx context.Context) error { return running.Signal(ctx, "run-1", "approval", 7, "key") }
		return App{
			Relays: []Relay{drained},
			Steps:  []func(context.Context) error{whileIdle(running, watch, start), whileIdle(running, watch, signal)},
			Outcome: func(ctx context.Context) (any, error) {
				run, err := drained.Describe(ctx, "run-1")
				if err != nil || run.Summary.Status != "DONE" {
					return nil, errors.Join(errors.New("the run is not done"), err)
				}
				result, err := results.Handle("run-1").Result(ctx)
				keys := 0
				for range charges.Range {
					keys++
				}
				return []any{result, keys, run.UnreadSignals, run.DeadLetter, len(run.Checkpoints)}, err
			},
		}
	})
	for _, write := range []string{"insert takes lease 1", "update ends lease 1", "update takes lease 2", "update ends lease 2"} {
		for _, isAfter := range []bool{false, true} {
			_, ok := crashes.Load(leaseCrash{write, isAfter})
			assert.True(t, ok, "no crash at %q (after: %t)", write, isAfter)
		}
	}
}

func newApprovalEngine(
	t testing.TB, client *mongo.Client, db string, clock *Clock, charges *sync.Map,
) (*flow.Engine, *flow.Workflow[int, int]) {
	store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock, OpTimeout: defaultRealTimeLimit})
	require.NoError(t, err)
	engine, err := flow.New(store, flow.Options{LeaseFor: time.Hour, Retention: -1})
	require.NoError(t, err)
	return engine, flow.Register(engine, "approval", func(c *flow.Context, _ int) (int, error) {
		err := flow.Do(c, "charge", func(ctx context.Context) error { charges.Store(flow.IdempotencyKey(ctx), true); return nil })
		if err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "approval", 0)
	})
}

// whileIdle returns a step that makes a call while the engine is running and idle. If the call hands a run over, the
// step lasts until a commit has ended that lease.
func whileIdle(engine *flow.Engine, watch *leasewatch.Watch, call func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) (err error) {
		runCtx, stop := context.WithCancel(ctx)
		idle, ended := watch.NextIdlePoll(), make(chan error, 1)
		go func() { ended <- engine.Run(runCtx) }()
		defer func() { stop(); err = errors.Join(err, ctx.Err(), <-ended) }()
		select {
		case <-idle:
		case <-ctx.Done():
		}
		before := watch.Counts()
		err = call(ctx)
		for watch.Counts().Taken > before.Taken && watch.Counts().Ended == before.Ended && wait.For(ctx, time.Millisecond) {
		}
		return err
	}
}

// leaseCrash is a crash at a commit that takes or ends a lease.
type leaseCrash struct {
	write   string
	isAfter bool
}

// connectWithWatch replaces the client that the process was given, whose commands a test cannot see. It adds the
// process's leaseCrash, if any, to crashes.
func connectWithWatch(p *process, watch *leasewatch.Watch, crashes *sync.Map) *mongo.Client {
	weather := BadWeather(p)
	weather.proxy.OnRequest(func(m *proxy.Message) proxy.Action {
		isFatal := isCrashPoint(m) && !p.gate.hasCrashed() && p.gate.writeCount()+1 == p.gate.at.write
		switch counts := watch.Counts(); {
		case isFatal && leasewatch.TakesLease(m.Request):
			crashes.Store(leaseCrash{fmt.Sprint(m.Command, " takes lease ", counts.Taken+1), p.gate.at.isAfter}, true)
		case isFatal && leasewatch.EndsLease(m.Request):
			crashes.Store(leaseCrash{fmt.Sprint(m.Command, " ends lease ", counts.Taken), p.gate.at.isAfter}, true)
		}
		return p.gate.onRequest(m)
	})
	weather.proxy.OnReply(p.gate.onReply)
	// The watch monitors the client, because the proxy may see the reply to an engine's last poll after that engine has stopped.
	client := mongotest.Connect(p, weather.uri, options.Client().SetMonitor(watch.Monitor()))
	p.Cleanup(func() { assert.NoError(p.TB, p.gate.close()) }) // before this proxy stops
	return client
}
