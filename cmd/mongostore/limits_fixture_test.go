package main

import (
	"context"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// limitsFixture is a flowFixture whose engine has the limits "imports" and awkwardLimit.
type limitsFixture struct{ *flowFixture }

const (
	limitsCollection = "flow__limits_executions"
	awkwardLimit     = "-it's $HOME" + unprintable
)

var testLimits = map[string]flow.Limit{
	"imports":    {Total: flow.Quota{Concurrency: 2, Rate: 100, Per: time.Hour}, PerKey: flow.Quota{Concurrency: 1}},
	awkwardLimit: {Total: flow.Quota{Concurrency: 1}},
}

func newLimitsFixture(t *testing.T) *limitsFixture {
	t.Helper()
	server := mongotest.Standalone(t)
	client, name := server.IndexedDatabase(t, "limits", func(client *mongo.Client, name string) {
		require.NoError(t, (&fixture{client: client, db: client.Database(name)}).withLimits(t).engine.Setup(t.Context()))
	})
	return (&fixture{uri: server.URI(), client: client, db: client.Database(name)}).withLimits(t)
}

// withLimits creates the engine, and stores nothing. Its clock is behind, so that tests can let time pass without a clock skew.
func (s *fixture) withLimits(t *testing.T) *limitsFixture {
	t.Helper()
	f := &flowFixture{fixture: s, clock: mongostoretest.NewClock(time.Now().Add(-time.Hour).Truncate(time.Second))}
	f.engine = storetest.NewEngine(t, s.openStore(t, mongostore.Config{Clock: f.clock}), flow.Options{Limits: testLimits})
	f.order = flow.Register(f.engine, "order", f.executeOrder)
	return &limitsFixture{f}
}

// enqueue starts runs with a ticket. Each ID is also the input.
func (s *limitsFixture) enqueue(t *testing.T, limit, key string, ids ...string) {
	t.Helper()
	for _, id := range ids {
		_, err := s.order.Start(t.Context(), id, id, flow.StartOptions{Ticket: flow.Ticket{Limit: limit, Key: key}})
		require.NoError(t, err)
	}
}

// drain executes the due runs at the current time, in which the command commits.
func (s *limitsFixture) drain(t *testing.T) {
	t.Helper()
	s.clock.Advance(max(time.Since(s.clock.Now()), 0) + time.Millisecond)
	_, err := s.engine.Drain(t.Context())
	require.NoError(t, err)
}

// backlog stages the runs a1 and b1 with slots of "imports", and a2 and a3 behind them.
func (s *limitsFixture) backlog(t *testing.T) {
	t.Helper()
	s.enqueue(t, "imports", "acme", "a1", "a2", "a3")
	s.enqueue(t, "imports", "bolt", "b1")
	s.drain(t)
}

func (s *limitsFixture) requireAdmitted(t *testing.T, id string, want bool) {
	t.Helper()
	s.drain(t)
	path := s.describe(t, id).Summary.ActivePath
	require.Equal(t, want, strings.HasPrefix(path, "signal approval"), "%s is at %q", id, path)
}

func (s *limitsFixture) inspect(t *testing.T, id string) *mongostore.Inspection {
	t.Helper()
	in, err := s.engine.Store().Inspect(t.Context(), id)
	require.NoError(t, err)
	return in
}

func (s *fixture) overwrite(t *testing.T, collection, id, field string, value any) {
	t.Helper()
	res, err := s.coll(collection).UpdateByID(t.Context(), id, bson.M{"$set": bson.M{field: value}})
	require.NoError(t, err)
	require.EqualValues(t, 1, res.MatchedCount)
}

var suggestedCommandPattern = regexp.MustCompile("`mongostore ([^`]*)`")

// paste runs the first command that text suggests, with the words that a shell makes of it.
func (s *fixture) paste(t *testing.T, text string) runResult {
	t.Helper()
	m := suggestedCommandPattern.FindStringSubmatch(text)
	require.NotNil(t, m, text)
	words := strings.Split(runInShell(t, "sh", "C", `printf '%s\0' `+m[1]), "\x00")
	r := s.run(t, words[:len(words)-1]...)
	require.Equal(t, exitOK, r.code, "%s\n%s", m[1], r.err)
	return r
}

// doLimitedStep registers a workflow whose only step calls fn with a ticket for "imports", and starts a run of it.
func (s *limitsFixture) doLimitedStep(t *testing.T, id string, fn func(context.Context) error) {
	t.Helper()
	w := flow.Register(s.engine, id, func(c *flow.Context, _ int) (int, error) {
		return 0, flow.Do(c, "ask", fn, flow.StepOptions{Ticket: flow.Ticket{Limit: "imports", Key: "acme"}})
	})
	_, err := w.Start(t.Context(), id, 0)
	require.NoError(t, err)
}
