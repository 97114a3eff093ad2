package store_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// These tests belong to the topic Lossless: Changes.ReplaceSnapshot, and the steps in docs/erasing.md#executions.

// cardless is an execution type whose Card field is no longer stored.
type cardless struct {
	mongostore.Header
	Card  string `json:"-"`
	Total int    `json:"total"`
}

var replaceSnapshot = mongostore.Changes{ReplaceSnapshot: true}

var erasureTests = tests{
	"ReplaceSnapshotStoresExactlyTheValue": func(t *testing.T, b *bundle) {
		b.storeSnapshot(t, "o-1", `"card":"4111","total":5`)
		var o cardless
		require.Contains(t, b.edit(t, "o-1", &o, func() {}), "4111", "kept by default")
		_, err := b.store.Update(t.Context(), "o-1", &o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			ch.ReplaceSnapshot = true
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, `{"id":"o-1","definition_id":"orders","status":"RUNNING","version":3,"total":5}`, b.snapshot(t, "o-1"))
		b.commit(t, &o, mongostore.Changes{})
		require.NotContains(t, b.doc(t, "o-1").String(), "4111", "the next commit does not restore the card")

		_, err = b.store.CreateChild(t.Context(), b.createParent(t, "p-1", "c-1"), newChild(), replaceSnapshot)
		require.NoError(t, err)
	},

	"ReplaceSnapshotNeedsNoRead": func(t *testing.T, b *bundle) {
		b.storeSnapshot(t, "o-1", `"card":"4111"`)
		store, sent := b.recordingStore(t)
		_, err := store.Commit(t.Context(), &cardless{Header: mongostore.Header{ID: "o-1", Version: 1}}, replaceSnapshot)
		require.NoError(t, err)
		require.Len(t, sent.take(), 1)
		require.NotContains(t, b.snapshot(t, "o-1"), "4111")
	},

	"ReplaceSnapshotIsComparedWhenResolvingUnknownOutcome": func(t *testing.T, b *bundle) {
		lossy := b.withProxy(t, shortOutcomeTimeout)
		for id, first := range map[string]mongostore.Changes{"same": replaceSnapshot, "other": {}} {
			b.storeSnapshot(t, id, `"card":"4111"`)
			var o cardless
			require.NoError(t, b.store.Load(t.Context(), id, &o))
			lossy.commitWithUnknownOutcome(t, &o, first, mongotest.Pass, mongotest.Cut)
			_, err := lossy.store.Commit(longDeadline(t), &o, replaceSnapshot)
			if first.ReplaceSnapshot {
				require.NoError(t, err)
			} else {
				require.ErrorIs(t, err, mongostore.ErrConflict, "nothing was erased")
			}
			require.EqualValues(t, 2, b.load(t, id).Version)
		}
	},

	"AckErasesEntryData": func(t *testing.T, b *bundle) {
		store := b.newStore(t, func(c *mongostore.Config) {
			c.Carry = func(context.Context) map[string]string { return labels{"user": "card-4111"} }
		})
		ch := emit("card-4111")
		ch.Spawns, ch.Timers = []mongostore.Spawn{{ChildID: "c", Input: d("card", "card-4111")}}, timerChanges(arm("Wait", 1)).Timers
		o := newOrder("o-1")
		_, err := store.Commit(t.Context(), o, ch)
		require.NoError(t, err)
		require.NoError(t, store.Retry(t.Context(), b.claimOnly(t), 0, errors.New("card-4111 was declined")))
		in := b.inspect(t, "o-1")
		require.NoError(t, store.AckOutbox(t.Context(), in.Outbox...))
		require.NoError(t, store.AckSpawn(t.Context(), in.Spawns...))
		require.NoError(t, store.DeleteTimer(t.Context(), in.Timers[0]))
		require.NotContains(t, withoutField(t, b.doc(t, "o-1"), "lease").String(), "card-4111")

		b.commit(t, o, emit("next"))
		require.NoError(t, store.Complete(t.Context(), b.claimOnly(t)))
		require.NotContains(t, b.doc(t, "o-1").String(), "card-4111", "the next delivery removes the last error")
	},

	"BuryAndDiscardEraseTheLastHandlerError": func(t *testing.T, b *bundle) {
		ch := emit("card-4111")
		ch.Spawns = []mongostore.Spawn{{ChildID: "c", Input: d("card", "card-4111")}}
		b.commit(t, newOrder("o-1"), ch)
		require.NoError(t, b.store.Retry(t.Context(), b.claimOnly(t), 0, errors.New("card-4111 was declined")))

		stuck := b.inspect(t, "o-1").Stuck
		require.NotNil(t, stuck)
		require.NoError(t, b.store.Bury(t.Context(), stuck.Entry, nil))
		discarded, err := b.store.Discard(t.Context(), stuck.Entry)
		require.NoError(t, err)
		require.Equal(t, 1, discarded)

		in := b.inspect(t, "o-1")
		require.NoError(t, b.store.AckOutbox(t.Context(), in.Outbox...))
		require.NoError(t, b.store.AckSpawn(t.Context(), in.Spawns...))
		require.NotContains(t, b.doc(t, "o-1").String(), "card-4111", "without another delivery")
	},

	"TraceMaxOfOneErasesEarlierSteps": func(t *testing.T, b *bundle) {
		for range 3 {
			b.appendTrace(t, "o-1", d("card", "card-4111"))
		}
		b.create(t, "o-1")
		eraser := b.newStore(t, func(c *mongostore.Config) { c.TraceMax = 1 })
		require.NoError(t, eraser.AppendTrace(t.Context(), "o-1", d("erased", true)))
		require.NotContains(t, b.doc(t, "o-1").String(), "card-4111")
	},
}
