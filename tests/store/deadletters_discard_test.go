package store_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseDiscard checks that Discard permanently removes dead letters.
func exerciseDiscard(t *testing.T, h *harness) {
	run(t, h.withIndexes, discardTests)
}

func (b *bundle) discard(t *testing.T, entries ...mongostore.Entry) int {
	t.Helper()
	n, err := b.store.Discard(t.Context(), entries...)
	require.NoError(t, err)
	return n
}

var discardTests = tests{
	"LetsPurgeRemoveTheExecution": func(t *testing.T, b *bundle) {
		o := newOrder("o")
		o.Status = "DONE"
		b.commit(t, o, b.allChanges("e"))
		b.clock.Advance(time.Hour)
		l := b.claimOnly(t)
		for _, e := range entriesOf(l) {
			require.NoError(t, b.store.Bury(t.Context(), e, nil))
		}
		require.NoError(t, b.store.Complete(t.Context(), l))
		purge := func() int64 {
			n, err := b.store.Purge(t.Context(), mongostore.PurgeOptions{FinishedBefore: b.clock.Now()})
			require.NoError(t, err)
			return n
		}
		letters := b.deadLetters(t, mongostore.DeadLetterOptions{})
		require.Len(t, letters, 7)
		for i, letter := range letters {
			require.Zero(t, purge())
			require.Equal(t, 1, b.discard(t, letter.Entry, letter.Entry))
			require.ElementsMatch(t, letters[i+1:], b.deadLetters(t, mongostore.DeadLetterOptions{}))
			b.checkInvariants(t)
		}
		require.EqualValues(t, 1, purge())
	},

	"IgnoresPendingAndUnknownEntries": func(t *testing.T, b *bundle) {
		_, entries := b.createWithEntries(t, "o")
		before := b.doc(t, "o")
		require.Zero(t, b.discard(t, append(entries, mongostore.OutboxEntry{ExecutionID: "nobody", Seq: 1})...))
		require.Equal(t, before, b.doc(t, "o"))
	},

	"RemovesMalformedEntries": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		b.set(t, "o", d(
			"outbox", bson.A{5, d("seq", "one"), d("seq", 1.5), d("seq", nan), d("seq", 7, "event", 7)},
			"spawns", "no array", "timers", d("\xff", "never", "a", "soon"), "dead", "no array",
		))
		for range 2 { // each claim dead-letters one malformed timer
			require.Empty(t, b.claim(t, 0))
		}
		letters := b.deadLetters(t, mongostore.DeadLetterOptions{})
		require.Len(t, letters, 9)
		for _, letter := range letters {
			b.discard(t, letter.Entry)
		}
		require.Zero(t, b.doc(t, "o").Lookup("dead").Type)
		require.Zero(t, b.doc(t, "o").Lookup("dead_at").Type)
	},

	"CountsDeadLetterDespiteLostReply": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		e := b.onlyPendingEntry(t)
		require.NoError(t, b.store.Bury(t.Context(), e, nil))
		var proxy *mongotest.Proxy
		b.store, proxy = b.newProxiedStore(t, func(*mongostore.Config) {})
		proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
		require.Equal(t, 1, b.discard(t, e))
		require.Equal(t, 1, proxy.Replies().Cut)
	},

	"RejectsBadInputBeforeWriting": func(t *testing.T, b *bundle) {
		b.create(t, "o", emit("x"))
		e := b.onlyPendingEntry(t)
		require.NoError(t, b.store.Bury(t.Context(), e, nil))
		_, err := b.store.Discard(t.Context(), e, mongostore.SpawnEntry{})
		requireInvalid(t, err, "entries[1].ParentID")
		require.Len(t, b.inspect(t, "o").Dead, 1)
	},
}
