package monitortest

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// Runs is a test fixture: an engine of the default queue, with a manual clock.
type Runs struct {
	Client   *mongo.Client
	Database string
	Clock    *mongostoretest.Clock
	Store    *mongostore.Store // the application's store, from which Engine.Store is derived
	Engine   *flow.Engine
}

// NewRuns returns an engine without runs, in an indexed database that later tests reuse. codec may be nil.
func NewRuns(t testing.TB, codec mongostore.Codec) *Runs {
	t.Helper()
	client, database := mongotest.ReplicaSet(t).IndexedDatabase(t, "runs", func(client *mongo.Client, database string) {
		require.NoError(t, OpenRuns(t, client, database, nil).Engine.Setup(t.Context()))
	})
	return OpenRuns(t, client, database, codec)
}

// OpenRuns returns an engine in the given database. A failed step is retried after 5 minutes.
func OpenRuns(t testing.TB, client *mongo.Client, database string, codec mongostore.Codec) *Runs {
	t.Helper()
	r := &Runs{Client: client, Database: database, Clock: mongostoretest.NewClock(time.Date(2026, 3, 12, 9, 30, 0, 0, time.UTC))}
	r.Store = storetest.New(t, client, mongostore.Config{Database: database, Clock: r.Clock, Codec: codec})
	step := flow.StepOptions{Backoff: func(int) time.Duration { return 5 * time.Minute }}
	r.Engine = storetest.NewEngine(t, r.Store, flow.Options{Step: step})
	return r
}

// Start registers fn as a workflow that is named like the run, starts the run, and executes it until it stops.
func (r *Runs) Start(t testing.TB, id string, in any, fn func(*flow.Context, any) (any, error)) {
	t.Helper()
	_, err := flow.Register(r.Engine, id, fn).Start(t.Context(), id, in)
	require.NoError(t, err)
	r.Drain(t)
}

// Drain executes the runs that are due.
func (r *Runs) Drain(t testing.TB) {
	t.Helper()
	_, err := r.Engine.Drain(t.Context())
	require.NoError(t, err)
}

// Describe returns the stored state of a run.
func (r *Runs) Describe(t testing.TB, id string) *flow.Description {
	t.Helper()
	d, err := r.Engine.Describe(t.Context(), id)
	require.NoError(t, err)
	return d
}

// Step is a step that takes d by the clock, and returns value, unless that is nil, and err.
func (r *Runs) Step(c *flow.Context, name string, d time.Duration, value any, err error) error {
	if value == nil {
		return flow.Do(c, name, func(context.Context) error { r.Clock.Advance(d); return err })
	}
	_, stepErr := flow.Step(c, name, func(context.Context) (any, error) { r.Clock.Advance(d); return value, err })
	return stepErr
}

// FillOrder stores the run "order-1042". It has a child, has waited 48 hours in vain, and now retries one step
// while it waits for the signal "shipped".
func (r *Runs) FillOrder(t testing.TB) {
	t.Helper()
	const ms = time.Millisecond
	check := flow.Register(r.Engine, "fraud check", func(c *flow.Context, _ int) (string, error) {
		return "low risk", r.Step(c, "score", 640*ms, 0.02, nil)
	})
	order := flow.Register(r.Engine, "order", func(c *flow.Context, _ map[string]any) (any, error) {
		_ = r.Step(c, "validate", 5*ms, nil, nil)
		_, _ = flow.RunChild(c, check, "fraud-1042", 2240)
		_ = r.Step(c, "apply coupon", 180*ms, nil, mongostore.Permanent(errors.New(`coupon "SPRING" has expired`)))
		_, _ = flow.WaitForSignal[bool](c, "amended", 48*time.Hour)
		_ = r.Step(c, "charge", 870*ms, map[string]any{"charge": "ch_3Nq8", "cents": 2240}, nil)
		_ = r.Step(c, "reserve stock", 240*ms, nil, nil)
		return nil, flow.Parallel(c, func(c *flow.Context) error {
			return r.Step(c, "send receipt", 0, nil, errors.New("POST https://mail.example/v1/send: 503 Service Unavailable"))
		}, func(c *flow.Context) error {
			_, err := flow.WaitForSignal[any](c, "shipped", 72*time.Hour)
			return err
		})
	})
	_, err := order.Start(t.Context(), "order-1042", map[string]any{"customer": "ada", "cents": 2240}, flow.StartOptions{Labels: map[string]string{"customer": "ada"}})
	require.NoError(t, err)
	for _, d := range []time.Duration{48 * time.Hour, 5 * time.Minute, 5 * time.Minute, time.Minute} {
		r.Drain(t)
		r.Clock.Advance(d)
	}
}

// FillOddNames stores a run for each of OddNames, with that text wherever a run holds application text. Each run
// waits for a signal of its own name. It returns the IDs.
func (r *Runs) FillOddNames(t testing.TB) (ids []string) {
	t.Helper()
	child := flow.Register(r.Engine, "odd child", func(_ *flow.Context, name string) (string, error) { return name, nil })
	for _, name := range OddNames(t) {
		name = name[:min(len(name), 1000)]
		w := flow.Register(r.Engine, name, func(c *flow.Context, name string) (any, error) {
			_ = r.Step(c, name, 0, nil, mongostore.Permanent(errors.New(name)))
			_, _ = flow.RunChild(c, child, name+"-child", name)
			return flow.WaitForSignal[any](c, name, 0)
		})
		_, err := w.Start(t.Context(), name, name)
		require.NoError(t, err)
		require.NoError(t, r.Engine.Signal(t.Context(), name, name+"-unread", name, ""))
		ids = append(ids, name)
	}
	r.Drain(t)
	return ids
}
