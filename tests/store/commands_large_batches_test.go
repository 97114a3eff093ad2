package store_test

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseLargeBatches tests batches whose members are valid but together exceed the command size limit.
func exerciseLargeBatches(t *testing.T, h *harness) {
	run(t, h.withIndexes, largeBatchTests)
}

// longIDs returns IDs that together exceed the command size limit.
func longIDs() []string {
	return numberedIDs(filler(mebibyte/2), 36)
}

var largeBatchTests = tests{
	"LongIDsAreClaimedAndAcked": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "stores 36 MiB")
		b.skipInvariants = true
		for i, id := range longIDs() {
			b.insert(t, d("_id", id, "outbox", []any{d("seq", i+1, "event", "1")}, "timers", d(), "due_at", 1.0))
		}
		r, err := b.store.NewRelay(handleAll(func(context.Context, mongostore.Entry) error { return nil }), mongostore.RelayConfig{Workers: len(longIDs())})
		require.NoError(t, err)
		require.Equal(t, len(longIDs()), drain(t, r))
	},

	"StaleDueTimesOfLongIDsAreRepaired": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "stores 36 MiB")
		for _, id := range longIDs() {
			b.insert(t, d("_id", id, "due_at", 1.0, "timer_at", 1.0))
		}
		require.Empty(t, b.dueTimers(t, 2, 100))
		stale, err := b.executions.CountDocuments(t.Context(), d("timer_at", 1.0))
		require.NoError(t, err)
		require.Zero(t, stale)
		require.Empty(t, b.claim(t, 100))
	},

	"LongTimerPathsAreAcked": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "stores 12 MiB")
		var ch mongostore.Changes
		for i := range 24 {
			ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: fmt.Sprint("$", i, filler(mebibyte/2)), FireAt: b.clock.Now()})
		}
		b.create(t, "o", ch)
		require.NoError(t, b.store.Retry(t.Context(), b.claimOnly(t), 0, errors.New("not now")))
		require.NoError(t, b.store.Complete(t.Context(), b.claimOnly(t)))
		require.Less(t, len(timersOf(t, b.doc(t, "o"))), len(ch.Timers))
	},

	"PurgeHandlesIDsThatExceedOneCommand": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "stores more than 16 MiB")
		long := strings.Repeat("x", 1<<20)
		for _, family := range []string{"", "parent"} { // first long execution IDs (for trace counters), then long parent IDs
			for _, id := range numberedIDs(long, 17) {
				doc := d("_id", id, "version", 1, "data", "{}", "status", "DONE", "finished_at", 1.0)
				if family != "" {
					doc = append(d("_id", id[len(long):], "parent_id", id), doc[1:]...)
				}
				b.insert(t, doc)
			}
			require.EqualValues(t, 17, b.purge(t, b.clock.Now(), math.MaxInt), family)
			require.Zero(t, b.count(t))
		}
	},

	// A batch of 200 large documents would take gigabytes, and more than one OpTimeout to read.
	"AdoptReadsOneReplyAtATime": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "stores more than 16 MiB")
		for _, id := range numberedIDs(strings.Repeat("x", 1<<20), 17) {
			b.insert(t, harelDocument(id, `{"status":"RUNNING"}`, d()))
		}
		var sent mongotest.Commands
		b.store = b.newStoreOn(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())), func(*mongostore.Config) {})
		require.EqualValues(t, 17, b.adopt(t))
		require.NotContains(t, sent.Names(), "getMore")
	},
}
