package store_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// onFirstCommit returns a hook that applies action to the next commit, and a channel that it closes then.
func onFirstCommit(action mongotest.Action) (hook mongotest.Hook, reached <-chan struct{}) {
	var once sync.Once
	seen := make(chan struct{})
	return func(m *mongotest.Message) (chosen mongotest.Action) {
		if isCommit(m.Request) {
			once.Do(func() { chosen = action; close(seen) })
		}
		return chosen
	}, seen
}

// commitWithHeldReply starts a commit to o-1 and waits until the server has applied it. finish lets the commit return.
func (f *handoverFixture) commitWithHeldReply(t *testing.T) (finish func()) {
	t.Helper()
	release, done := make(chan struct{}), make(chan error, 1)
	hook, applied := onFirstCommit(mongotest.Hold(release))
	f.proxy.OnReply(hook)
	go func() {
		_, err := f.store.Commit(context.Background(), newOrder("o-1"), emit("a"))
		done <- err
	}()
	mongotest.Receive(t, applied)
	require.NotZero(t, f.doc(t, "o-1").Lookup("lease", "token").Type)
	finish = sync.OnceFunc(func() {
		close(release)
		require.NoError(t, mongotest.Receive(t, done))
	})
	t.Cleanup(finish)
	return finish
}

// requireUntried checks that another process can claim the event of o-1 at once, as its first attempt.
func (f *handoverFixture) requireUntried(t *testing.T) {
	t.Helper()
	require.Empty(t, f.delivered)
	l := f.claimOnly(t)
	require.Len(t, l.Outbox, 1)
	require.Equal(t, 1, l.Attempt)
}

// The leases of these tests last an hour by a clock that stands still, so a lease that is left behind fails the test.
var handoverFaultTests = tests{
	"LostReply": func(t *testing.T, b *bundle) {
		existing := b.create(t, "o-2")
		b.cfg.OutcomeTimeout = mongotest.Timeout
		f := startHandoverFixture(t, b, mongostore.RelayConfig{MaxAttempts: 1}, nil)
		for _, o := range []*order{newOrder("o-1"), existing} {
			hook, _ := onFirstCommit(mongotest.Cut)
			f.proxy.OnReply(hook)
			f.commitLocally(t, o, emit("a"))
			f.requireNext(t, "a", false)
		}
		f.finish(t, "o-1", "o-2")
	},

	"LostRequest": func(t *testing.T, b *bundle) {
		b.cfg.OutcomeTimeout = mongotest.Timeout
		f := startHandoverFixture(t, b, mongostore.RelayConfig{MaxAttempts: 1}, nil)
		hook, _ := onFirstCommit(mongotest.Cut)
		f.proxy.OnRequest(hook)
		f.commitLocally(t, newOrder("o-1"), emit("a"))
		f.requireNext(t, "a", false)
		f.finish(t, "o-1")
	},

	"UnknownOutcomeThatIsNeverRepeated": func(t *testing.T, b *bundle) {
		b.cfg.OutcomeTimeout = time.Millisecond
		f := startHandoverFixture(t, b, mongostore.RelayConfig{MaxAttempts: 1}, nil)
		resume := f.commitWithoutAnswer(t, newOrder("o-1"))
		resume()
		f.requireNext(t, "a", false)
		f.finish(t, "o-1")
	},

	"UnknownOutcomeBeforeAStop": func(t *testing.T, b *bundle) {
		b.cfg.OutcomeTimeout = time.Millisecond
		f := startHandoverFixture(t, b, mongostore.RelayConfig{StopTimeout: mongotest.Timeout}, nil)
		f.commitWithoutAnswer(t, newOrder("o-1"))
		f.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Request.Lookup("filter", "due_at").Type != 0 { // no poll succeeds
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		f.stop()
		mongotest.Receive(t, f.ended)
		f.requireUntried(t)
	},

	"UnknownOutcomeThatIsRepeatedAfterAStop": func(t *testing.T, b *bundle) {
		b.cfg.OutcomeTimeout = time.Millisecond
		f := startHandoverFixture(t, b, mongostore.RelayConfig{StopTimeout: time.Millisecond}, nil)
		o := newOrder("o-1")
		resume := f.commitWithoutAnswer(t, o)
		f.stop()
		mongotest.Receive(t, f.ended)
		resume()
		f.commitLocally(t, o, emit("a"))
		f.requireUntried(t)
	},

	"StopDuringTheCommit": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{StopTimeout: mongotest.Timeout}, nil)
		finish := f.commitWithHeldReply(t)
		f.stop()
		finish()
		mongotest.Receive(t, f.ended)
		f.requireUntried(t)
	},

	"CommitOutlastsRun": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{StopTimeout: time.Millisecond}, nil)
		finish := f.commitWithHeldReply(t)
		f.stop()
		mongotest.Receive(t, f.ended)
		finish()
		f.requireUntried(t)
	},

	"CrashBeforeTheHandlerCostsNoAttempt": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{MaxAttempts: 1}, nil)
		f.commitWithHeldReply(t)
		defer f.holdPolls(t)() // or a poll that began before the stop could take over the expired lease
		f.stop()
		b.clock.Advance(time.Hour)
		var got callLog
		_, err := newRelay(t, b.store, mongostore.RelayConfig{MaxAttempts: 1}, got.accept).Drain(t.Context())
		require.NoError(t, err)
		require.Len(t, got.all(), 1)
		require.Empty(t, b.deadLetters(t, mongostore.DeadLetterOptions{}))
	},

	"SlowCommitDoesNotIdleTheWorker": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{Workers: 1}, nil)
		finish := f.commitWithHeldReply(t)
		b.create(t, "o-2", emit("other"))
		f.requireNext(t, "other", false)
		finish()
		e, _ := f.next(t)
		require.Equal(t, "o-1", e.ExecutionID)
		f.finish(t, "o-1", "o-2")
	},
}

// commitWithoutAnswer makes a commit that is applied, but returns ErrUnknownOutcome. Reads fail until resume is called.
func (f *handoverFixture) commitWithoutAnswer(t *testing.T, o *order) (resume func()) {
	t.Helper()
	ctx, expire := mongotest.ManualDeadline(t)
	cutReply, applied := onFirstCommit(mongotest.Cut)
	f.proxy.OnReply(cutReply)
	f.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		select {
		case <-applied:
			expire()
			return mongotest.Cut
		default:
			return mongotest.Pass
		}
	})
	_, err := f.store.Commit(ctx, o, emit("a"))
	require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
	require.NotZero(t, f.doc(t, o.ID).Lookup("lease", "token").Type)
	return func() { f.proxy.OnRequest(nil) }
}
