package flow_test

import (
	"log/slog"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// The root user only calls Setup. The engines have the role of docs/reference.md#privileges, and must log no warning.
func TestLimitPrivileges(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	server, role := mongotest.StartWithAuth(t), mongotest.DocumentedRole(t)
	ofRuns := slices.DeleteFunc(role.Flow, func(name string) bool { return strings.HasPrefix(name, "flow__limits_") })
	for name, c := range map[string]struct {
		opts        flow.Options
		collections []string
		test        func(*fixture, *flow.Engine)
	}{
		"WithLimits": {
			limitOf(flow.Limit{Total: flow.Quota{Concurrency: 1}, PerKey: flow.Quota{Rate: 1, Per: time.Minute}}),
			slices.Concat(ofRuns, []string{limitsCollection, "flow__limits_bell"}), testLimitsWithRole,
		},
		"WithoutLimits": {flow.Options{}, ofRuns, testNoLimitsWithRole},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := &fixture{t: t, server: server, clock: new(mongostoretest.Clock)}
			f.client, f.db = server.Database(t)
			require.NoError(t, f.engine(c.opts).Setup(t.Context()))
			f.client = mongotest.Connect(t, server.UserURI(t, f.db, c.collections, role.Actions))
			var log mongotest.LogBuffer
			logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
			c.test(f, f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: logger}, c.opts))
			require.Empty(t, log.String())
		})
	}
}

func testLimitsWithRole(f *fixture, e *flow.Engine) {
	var steps stepJournal
	limited, holder := registerTwoLimitedSteps(e, &steps), registerGatedHolder(e, &steps)
	start(f, limited, "steps", 0)
	f.clock.RunFor(f.t, time.Hour, e)
	f.requireStatus(e, "steps", "DONE")

	enqueue(f, holder, "terminated", "k", 0)
	f.drain(e)
	require.Zero(f.t, repairTheLimit(f, e).AddedHolders)
	require.Equal(f.t, 1, statsOf(f, e).Holders)
	require.NoError(f.t, e.Terminate(f.ctx(), "terminated", "test"))
	require.NoError(f.t, e.Delete(f.ctx(), "terminated"))
	setConcurrency(f, e, 2)

	defer f.run(e)()
	run := enqueue(f, holder, "run", "other key", 0)
	require.NoError(f.t, e.Signal(f.ctx(), "run", "go", nil, ""))
	result(f, run)
}

func testNoLimitsWithRole(f *fixture, e *flow.Engine) {
	w := registerProcedure(e, "job", inOrder(sleepFor("nap", time.Minute), waitFor("go")))
	run := start(f, w, "run", 0)
	start(f, w, "terminated", 0)
	f.clock.RunFor(f.t, time.Hour, e)
	require.NoError(f.t, e.Terminate(f.ctx(), "terminated", "test"))
	require.NoError(f.t, e.Delete(f.ctx(), "terminated"))

	defer f.run(e)()
	require.NoError(f.t, e.Signal(f.ctx(), "run", "go", nil, ""))
	result(f, run)
}
