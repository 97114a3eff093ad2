package monitortest

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

// ServiceLimits returns the limits that FillLimits needs.
func ServiceLimits() map[string]flow.Limit {
	return map[string]flow.Limit{
		"imports": {Total: flow.Quota{Concurrency: 5, Rate: 1200, Per: time.Hour}, PerKey: flow.Quota{Concurrency: 2}},
		"model":   {Total: flow.Quota{Rate: 1, Per: time.Hour}},
	}
}

// NewLimitedRuns is like NewRuns, for an engine with these limits.
func NewLimitedRuns(t testing.TB, limits map[string]flow.Limit) *Runs {
	t.Helper()
	client, database := mongotest.ReplicaSet(t).IndexedDatabase(t, "runs with limits", func(client *mongo.Client, database string) {
		require.NoError(t, OpenLimitedRuns(t, client, database, ServiceLimits()).Engine.Setup(t.Context()))
	})
	return OpenLimitedRuns(t, client, database, limits)
}

// OpenLimitedRuns is like OpenRuns, for an engine with these limits.
func OpenLimitedRuns(t testing.TB, client *mongo.Client, database string, limits map[string]flow.Limit) *Runs {
	t.Helper()
	r := OpenRuns(t, client, database, nil)
	t.Cleanup(func() { require.NoError(t, r.Store.Close(context.Background())) }) // sends the last nudges before the database is reused
	r.Engine = storetest.NewEngine(t, r.Store, flow.Options{Limits: limits})
	return r
}

// FillLimits fills all slots of "imports", and leaves five runs queued, such as "acme-3". The holder "acme-1" is paused, and
// the key "globex" has an override. The second step of the run "chat" waits for "model".
func (r *Runs) FillLimits(t testing.TB) {
	t.Helper()
	require.NoError(t, r.Engine.SetQuota(t.Context(), "imports", "globex", &flow.Quota{Concurrency: 1, Rate: 10, Per: 90 * time.Minute}))
	imports := flow.Register(r.Engine, "import", waitForGo)
	for _, tenant := range []struct {
		name string
		runs int
	}{{"acme", 5}, {"globex", 2}, {"initech", 2}, {"", 1}} {
		for i := 1; i <= tenant.runs; i++ {
			id := strings.TrimPrefix(fmt.Sprint(tenant.name, "-", i), "-")
			_, err := imports.Start(t.Context(), id, nil, flow.StartOptions{Ticket: flow.Ticket{Limit: "imports", Key: tenant.name}})
			require.NoError(t, err)
		}
		r.Drain(t)
		r.Clock.Advance(3 * time.Minute)
	}
	_, err := r.Engine.Store().Pause(t.Context(), "acme-1")
	require.NoError(t, err)
	r.Start(t, "chat", nil, func(c *flow.Context, _ any) (any, error) {
		opts, ask := flow.StepOptions{Ticket: flow.Ticket{Limit: "model", Key: "acme"}}, func(context.Context) error { return nil }
		_ = flow.Do(c, "plan", ask, opts)
		return nil, flow.Do(c, "answer", ask, opts)
	})
	r.Clock.Advance(2 * time.Minute)
}

func waitForGo(c *flow.Context, _ any) (any, error) { return flow.WaitForSignal[any](c, "go", 0) }

// NewOddLimits returns an engine with a limit of one slot for each of OddNames, and those names. The name is also the key and the
// ID of the limit's paused holder. The run "<name>-queued" waits behind that.
func NewOddLimits(t testing.TB) (_ *Runs, names []string) {
	t.Helper()
	limits := map[string]flow.Limit{}
	for _, name := range OddNames(t) {
		name = name[:min(len(name), 256)]
		names, limits[name] = append(names, name), flow.Limit{Total: flow.Quota{Concurrency: 1}}
	}
	r := NewLimitedRuns(t, limits)
	w := flow.Register(r.Engine, "odd", waitForGo)
	for _, name := range names {
		for _, id := range []string{name, name + "-queued"} {
			_, err := w.Start(t.Context(), id, nil, flow.StartOptions{Ticket: flow.Ticket{Limit: name, Key: name}})
			require.NoError(t, err)
		}
	}
	r.Drain(t)
	for _, name := range names {
		_, err := r.Engine.Store().Pause(t.Context(), name)
		require.NoError(t, err)
	}
	return r, names
}
