package store_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseCrashes checks that a crash counts only against started work, and that little completed work is
// repeated.
func exerciseCrashes(t *testing.T, h *harness) {
	run(t, h.withIndexes, crashTests)
	for name, position := range poisonPositions {
		for _, maxAttempts := range position.maxAttempts {
			run(t, h.withIndexes, tests{fmt.Sprintf("OnlyAPoisonMessage%sIsDeadLetteredAfter%d", name, maxAttempts): func(t *testing.T, b *bundle) {
				position.arrange(t, b)
				requirePoisonIsolated(t, b, maxAttempts)
			}})
		}
	}
}

var crashTests = tests{
	"PrefetchedWorkKeepsItsOnlyAttempt": func(t *testing.T, b *bundle) { requireUnstartedNotCharged(t, b, 1) },
	"PrefetchedWorkKeepsAllItsAttempts": func(t *testing.T, b *bundle) { requireUnstartedNotCharged(t, b, 2) },

	"JobsRunConcurrentlyAfterTwoCrashesAndDoNotBlockNewJob": func(t *testing.T, b *bundle) {
		const jobs = 20
		b.enqueue(t, emitN(1), numberedIDs("o-", jobs)...)
		for range 2 {
			b.crashDuringJobs(t, jobs, mongostore.RelayConfig{Workers: 32})
		}
		handle, started := blockingHandler(t)
		startRelay(t, newRelay(t, b.store, mongostore.RelayConfig{Workers: 32}, handle))
		for range jobs / 2 {
			mongotest.Receive(t, started, "half of the jobs to run concurrently")
		}
		b.create(t, "new", emitN(1))
		for id := ""; id != "new"; {
			id = ownerOf(mongotest.Receive(t, started, "the new job"))
		}
	},

	// Otherwise a crash in the next attempt would dead-letter an entry that was delivered.
	"LastAttemptRunsAloneUntilItsResultIsStored": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "waits for a delayed write")
		cfg := mongostore.RelayConfig{Workers: 2, MaxAttempts: 2}
		b.enqueue(t, emitN(1), "suspect-1", "suspect-2")
		b.crashDuringJobs(t, 2, cfg)

		proxied := b.withProxy(t)
		var delivered callLog
		proxied.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if ids := delivered.owners(); len(ids) > 0 && bytes.Contains(m.Request, []byte(ids[0])) {
				return mongotest.Delay(300 * time.Millisecond)
			}
			return mongotest.Pass
		})
		require.Equal(t, 2, drain(t, newRelay(t, proxied.store, cfg, func(ctx context.Context, e mongostore.Entry) error {
			for _, id := range delivered.owners() {
				if in, err := b.store.Inspect(ctx, id); assertNoError(t, err) {
					assert.Empty(t, in.Outbox, "the earlier attempt's event is acked")
				}
			}
			return delivered.accept(ctx, e)
		})))
		require.Positive(t, proxied.proxy.Requests().Delayed)
	},

	"AtMostASecondOfCompletedWorkIsRepeated": func(t *testing.T, b *bundle) {
		const mails, crashAt = 100, 91
		b.create(t, "o", emitN(mails))
		m := b.newCrashableStore(t)
		var sent atomic.Int64
		cfg := mongostore.RelayConfig{StopTimeout: time.Millisecond}
		require.True(t, b.drainUntilCrash(t, m, newRelay(t, m.Store, cfg, func(context.Context, mongostore.Entry) error {
			if sent.Add(1) == crashAt {
				m.Crash()
				<-t.Context().Done()
			}
			b.clock.Advance(200 * time.Millisecond)
			return nil
		})))
		repeated := drain(t, b.relay(t, &deliveries{}, mongostore.RelayConfig{})) - (mails - crashAt + 1)
		require.GreaterOrEqual(t, repeated, 0)
		require.LessOrEqual(t, repeated, 5)
	},
}

// crashDuringJobs crashes a relay once the given number of handlers are running.
func (b *bundle) crashDuringJobs(t *testing.T, jobs int64, cfg mongostore.RelayConfig) {
	t.Helper()
	cfg.StopTimeout = time.Millisecond
	m := b.newCrashableStore(t)
	var started atomic.Int64
	require.True(t, b.drainUntilCrash(t, m, newRelay(t, m.Store, cfg, func(context.Context, mongostore.Entry) error {
		if started.Add(1) == jobs {
			m.Crash()
		}
		<-t.Context().Done()
		return nil
	})))
}

// requireUnstartedNotCharged crashes a relay that holds prefetched leases. Their entries must then
// survive maxAttempts-1 errors.
func requireUnstartedNotCharged(t *testing.T, b *bundle, maxAttempts int) {
	cfg, m := mongostore.RelayConfig{MaxAttempts: maxAttempts, StopTimeout: time.Millisecond}, b.newCrashableStore(t)
	var ids []string
	var slow *slowdown
	for round, hasCrashed := 0, false; !hasCrashed; round++ { // on a busy machine, handlers can seem too slow for prefetching
		require.Less(t, round, 20, "the relay never prefetched")
		ids, slow = numberedIDs(fmt.Sprintf("round%d-", round), 16), newSlowdown()
		b.enqueue(t, emitN(1), ids...)
		slow.BeforeBlocking = m.Crash
		hasCrashed = b.drainUntilCrash(t, m, slow.relay(t, m.Store, cfg))
	}

	var calls, delivered callLog
	r := newRelay(t, b.store, mongostore.RelayConfig{MaxAttempts: maxAttempts}, func(ctx context.Context, e mongostore.Entry) error {
		calls.add(e)
		if own := slices.DeleteFunc(calls.owners(), func(id string) bool { return id != ownerOf(e) }); len(own) < maxAttempts {
			return mongostore.RetryAfter(0, errors.New("down"))
		}
		return delivered.accept(ctx, e)
	})
	drain(t, r)
	require.Subset(t, delivered.owners(), mongotest.Except(ids, slow.owners()))
}

// poisonPositions create the execution "poison", whose event "kill" crashes the process.
var poisonPositions = map[string]struct {
	maxAttempts []int // 0 is the default
	arrange     func(t *testing.T, b *bundle)
}{
	"": {[]int{2, 5}, func(t *testing.T, b *bundle) { b.enqueue(t, emit("kill"), "poison") }},
	"ThatWasPrefetched": {[]int{0, 2, 3}, func(t *testing.T, b *bundle) {
		b.enqueue(t, emitN(1), "fast")
		b.enqueue(t, emit("kill"), "poison")
		b.enqueue(t, emitN(1), "last")
	}},
	"BehindOtherEvents": {[]int{0, 2, 3}, func(t *testing.T, b *bundle) { b.enqueue(t, emit(1, 2, "kill", 4), "poison") }},
}

// requirePoisonIsolated restarts a relay until it survives. Two neighbours are first in the queue. They
// take longer than the poison message, so they are running at each crash unless the relay separates them.
func requirePoisonIsolated(t *testing.T, b *bundle, maxAttempts int) {
	neighbours := []string{"neighbour-1", "neighbour-2"}
	b.enqueue(t, timerChanges(arm("due", 1)), neighbours...)
	isPoison := func(e mongostore.Entry) bool {
		event, ok := e.(mongostore.OutboxEntry)
		return ok && string(event.Event) == `"kill"`
	}
	cfg := mongostore.RelayConfig{Workers: 3, MaxAttempts: maxAttempts, StopTimeout: time.Millisecond}
	crashes, maxCrashes := 0, maxAttempts
	if maxAttempts == 0 {
		mongotest.SkipIfShort(t, "sends many commands")
		maxAttempts, maxCrashes = 10, 12
	}
	for ; ; crashes++ {
		require.LessOrEqual(t, crashes, maxCrashes)
		m := b.newCrashableStore(t)
		if !b.drainUntilCrash(t, m, newRelay(t, m.Store, cfg, func(_ context.Context, e mongostore.Entry) error {
			switch {
			case isPoison(e):
				<-time.After(50 * time.Millisecond)
				m.Crash()
			case slices.Contains(neighbours, ownerOf(e)):
				select {
				case <-m.Crashed():
				case <-time.After(300 * time.Millisecond):
				}
			}
			return nil
		})) {
			break
		}
	}
	var dead []mongostore.Entry
	for _, letter := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
		dead = append(dead, letter.Entry)
	}
	require.Len(t, entryIDs(dead), 1, "after %d crashes", crashes)
	require.True(t, isPoison(dead[0]), dead[0].EntryID())
	require.GreaterOrEqual(t, crashes, maxAttempts)
	stats, err := b.store.Stats(t.Context())
	require.NoError(t, err)
	require.Zero(t, stats.Pending)
}
