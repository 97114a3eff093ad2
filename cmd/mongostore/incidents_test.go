package main

import (
	"context"
	"errors"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// shop is an application with a running relay, whose handler misbehaves as an event's target says.
type shop struct {
	*storeFixture
	isFixed   atomic.Bool
	delivered sync.Map // the target by entry ID; a repeated ID is dropped, as receivers do
	stop      func()
}

func (s *shop) handle(ctx context.Context, e mongostore.OutboxEntry) error {
	switch {
	case e.TargetID == "hang" && !s.isFixed.Load():
		<-ctx.Done()
		return ctx.Err()
	case e.TargetID == "bank" && !s.isFixed.Load():
		return mongostore.Permanent(errors.New("certificate expired"))
	case e.TargetID == "nobody":
		return mongostore.Permanent(errors.New("no such customer"))
	}
	s.delivered.LoadOrStore(e.EntryID(), e.TargetID)
	return nil
}

// start starts a process of the application.
func (s *shop) start(t *testing.T) {
	t.Helper()
	s.store = s.openStore(t, mongostore.Config{})
	relay, err := s.store.NewRelay(mongostore.Handlers{
		Outbox: s.handle,
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{
		LeaseFor: 12 * time.Second, StuckAfter: time.Millisecond, MaxAttempts: 1000, Workers: 4, PollEvery: 50 * time.Millisecond,
	})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	stopped := make(chan error)
	go func() { stopped <- relay.Run(ctx) }()
	s.stop = sync.OnceFunc(func() {
		cancel()
		require.NoError(t, <-stopped)
		require.NoError(t, s.store.Close(context.Background()))
	})
	t.Cleanup(s.stop)
}

// await repeats a command line until its output, with white space collapsed, contains want.
func (s *shop) await(t *testing.T, line, want string) (r runResult) {
	t.Helper()
	require.Eventually(t, func() bool {
		r = s.run(t, strings.Fields(line)...)
		return strings.Contains(strings.Join(strings.Fields(r.out+r.err), " "), want)
	}, mongotest.Timeout, 20*time.Millisecond, "%s: %s", line, want)
	return r
}

// awaitRecovery waits until everything is delivered, and checks that target got its event and doctor passes.
func (s *shop) awaitRecovery(t *testing.T, target string) {
	t.Helper()
	s.await(t, "stats -json", `"pending":0`)
	var targets []any
	for _, delivered := range s.delivered.Range {
		targets = append(targets, delivered)
	}
	require.Contains(t, targets, target)
	s.requireRun(t, "doctor", exitOK)
}

// Each incident is resolved with the commands that the output suggests.
func TestOperatorResolvesIncidents(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a renewal")
	plain := newFixture(t, mongotest.Standalone(t))
	plain.requireRun(t, "setup -yes", exitOK)
	s := &shop{storeFixture: &storeFixture{fixture: plain}}
	s.start(t)

	commit(t, s.store, order{Header: mongostore.Header{ID: "hung"}}, changesEmittingTo("hang"))
	s.await(t, "doctor", "`mongostore interrupt ID -yes`")
	entry := strings.Fields(s.await(t, "stuck", "still running").out)[0]
	s.isFixed.Store(true)
	s.requireRun(t, "interrupt -yes "+entry, exitOK)
	s.requireRun(t, "retry -all -yes", exitOK)
	s.awaitRecovery(t, "hang")

	s.isFixed.Store(false)
	commit(t, s.store, order{Header: mongostore.Header{ID: "order"}}, mongostore.Changes{})
	commit(t, s.store, order{Header: mongostore.Header{ID: "payment", ParentID: "order"}}, changesEmittingTo("bank"))
	shown := s.await(t, "show order -json", "child payment has a dead letter: certificate expired").jsonLines(t)[0]
	s.isFixed.Store(true)
	fix := shown["blocked_descendants"].([]any)[0].(map[string]any)["do"].(string)
	s.requireRun(t, strings.TrimPrefix(fix, "mongostore ")+" -yes", exitOK)
	s.awaitRecovery(t, "bank")

	commit(t, s.store, order{Header: mongostore.Header{ID: "hopeless"}}, changesEmittingTo("nobody", "packer"))
	require.Equal(t, exitProblemFound, s.await(t, "doctor", "`mongostore discard -cause TEXT`").code)
	s.requireRun(t, "discard -cause customer -yes", exitOK, "discard: 1 of 1")
	s.awaitRecovery(t, "packer")

	s.stop() // a new process has reserved no numbers, so the next event takes its ID from the counter
	restore := s.backUp(t)
	s.start(t)
	commit(t, s.store, order{Header: mongostore.Header{ID: "next"}}, changesEmittingTo("before"))
	s.awaitRecovery(t, "before")
	s.stop()
	restore()
	s.requireRun(t, "after-restore -yes", exitOK)
	s.start(t)
	commit(t, s.store, order{Header: mongostore.Header{ID: "next"}}, changesEmittingTo("after"))
	s.awaitRecovery(t, "after")
}

func (s *fixture) backUp(t *testing.T) (restore func()) {
	t.Helper()
	backup := map[string][]bson.D{}
	for _, name := range []string{"executions", "counters"} {
		cursor, err := s.coll(name).Find(t.Context(), bson.D{})
		require.NoError(t, err)
		var docs []bson.D
		require.NoError(t, cursor.All(t.Context(), &docs))
		backup[name] = docs
	}
	return func() {
		for name, docs := range backup {
			_, err := s.coll(name).DeleteMany(t.Context(), bson.D{})
			require.NoError(t, err)
			_, err = s.coll(name).InsertMany(t.Context(), docs)
			require.NoError(t, err)
		}
	}
}
