package outbox_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// Under heavy load a claim scans from the low-water mark: the earliest due time that the previous claim saw.
func TestLowWaterMark(t *testing.T) {
	run(t, tests{
		"ScanStartsAtTheMark": func(t *testing.T, b *bundle) {
			s, sent := b.monitoredStore(t)
			enableLowWater(t, b, s, "h")
			b.append(t, b.dueSince(time.Minute, msgs("m", "", 30)...)...)
			for range 3 {
				sent.Reset()
				_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: 5})
				require.NoError(t, err)
			}
			from := sent.Commands()[0].Body.Lookup("filter", "due_at", "$gte")
			require.Equal(t, bson.TypeDateTime, from.Type)
			require.Equal(t, b.clock.Now().Add(-time.Minute+5*time.Millisecond), from.Time().UTC(), "the mark is the first due time that the second claim saw")
		},
		"ScanIgnoresTheMarkUnderLightLoad": func(t *testing.T, b *bundle) {
			b.append(t, b.dueSince(time.Minute, msgs("m", "", 30)...)...)
			s, sent := b.monitoredStore(t)
			for range 3 {
				sent.Reset()
				_, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}, Limit: 5})
				require.NoError(t, err)
			}
			require.Zero(t, sent.Commands()[0].Body.Lookup("filter", "due_at", "$gte").Type)
		},
		"EmptyClaimSendsOneCommand": func(t *testing.T, b *bundle) {
			s, sent := b.monitoredStore(t)
			enableLowWater(t, b, s, "h")
			b.append(t, msgs("m", "", 10)...)
			ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
			require.NoError(t, err)
			require.Len(t, ds, 10)
			sent.Reset()
			_, err = s.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
			require.NoError(t, err)
			require.Equal(t, []string{"find"}, sent.Names())
		},
		"LocalAppendBelowTheMarkIsClaimedFirst": func(t *testing.T, b *bundle) {
			b.advanceLowWater(t)
			b.append(t, b.dueSince(time.Hour, msg("older", ""))...)
			require.Equal(t, "h:older", b.claim(t, 1)[0].ID)
		},
		"LateCommitOfAnotherProcessIsClaimedFirst": func(t *testing.T, b *bundle) {
			b.advanceLowWater(t)
			b.complete(t, b.claim(t, 30)...) // the older deliveries
			other := b.newStore(t, b.client)
			require.NoError(t, other.Transaction(t.Context(), func(ctx context.Context) error {
				if err := other.Append(ctx, msg("late", "")); err != nil {
					return err
				}
				b.clock.Advance(500 * time.Millisecond)
				b.append(t, msgs("new", "", 30)...)
				b.claim(t, 2)
				return nil
			}))
			require.Equal(t, "h:late", b.claim(t, 1)[0].ID)
		},
		"SuccessorWithADamagedTimeIsClaimedFirst": func(t *testing.T, b *bundle) {
			enableLowWater(t, b, b.store, "h")
			b.append(t, b.dueSince(time.Hour, msgs("old", "old", 3)...)...)
			b.append(t, b.dueSince(time.Minute, msgs("m", "", 20)...)...)
			edit(t, b.deliveries, "h:old-1", kv("$set", kv("available_at", "damaged")))
			first := b.claim(t, 1)[0]
			b.claim(t, 5)
			b.complete(t, first)
			require.Equal(t, "h:old-1", b.claim(t, 1)[0].ID)
		},
		"SuccessorBelowTheMarkIsClaimedFirst": func(t *testing.T, b *bundle) {
			first := b.advanceLowWater(t)
			b.complete(t, first)
			require.Equal(t, "h:old-1", b.claim(t, 1)[0].ID)
		},
		"SuccessorIsClaimedFirstAfterCompleteInATransaction": func(t *testing.T, b *bundle) {
			first := b.advanceLowWater(t)
			ctx, sess := b.begin(t)
			require.NoError(t, b.store.Complete(ctx, first))
			require.NoError(t, sess.CommitTransaction(ctx))
			require.Equal(t, "h:old-1", b.claim(t, 1)[0].ID)
		},
		"SuccessorIsClaimedFirstAfterCompleteByIDAndToken": func(t *testing.T, b *bundle) {
			first := b.advanceLowWater(t)
			b.complete(t, &outbox.Delivery{ID: first.ID, Token: first.Token})
			require.Equal(t, "h:old-1", b.claim(t, 1)[0].ID)
		},
		"ReleasedDeliveryIsClaimedFirst": func(t *testing.T, b *bundle) {
			first := b.advanceLowWater(t)
			require.NoError(t, b.store.Release(t.Context(), first))
			require.Equal(t, "h:old-0", b.claim(t, 1)[0].ID)
		},
		"DeliveryReleasedByIDAndTokenIsClaimedFirst": func(t *testing.T, b *bundle) {
			first := b.advanceLowWater(t)
			require.NoError(t, b.store.Release(t.Context(), &outbox.Delivery{ID: first.ID, Token: first.Token}))
			require.Equal(t, "h:old-0", b.claim(t, 1)[0].ID)
		},
		"RemoteAppendBelowTheMarkIsFoundWithinASecond": func(t *testing.T, b *bundle) {
			mongotest.SkipIfShort(t, "sends many commands")
			b.advanceLowWater(t)
			other := b.newStore(t, b.client)
			require.NoError(t, appendInTxn(t.Context(), other, b.dueSince(time.Hour, msg("older", ""))...))
			eventually(t, func() bool {
				d := b.claim(t, 1)[0]
				if d.ID == "h:older" {
					return true
				}
				require.NoError(t, b.store.Release(t.Context(), d)) // keeps the backlog large
				return false
			}, "the older delivery is claimed")
		},
		"RemoteAppendBelowTheMarkIsFoundImmediatelyIfFewAreDue": func(t *testing.T, b *bundle) {
			b.advanceLowWater(t)
			other := b.newStore(t, b.client)
			require.NoError(t, appendInTxn(t.Context(), other, b.dueSince(time.Hour, msg("older", ""))...))
			ds := b.claim(t, 100)
			require.Equal(t, "h:older", ds[0].ID)
			require.Len(t, ds, 16)
		},
		"EachHandlerSetHasItsOwnMark": func(t *testing.T, b *bundle) {
			enableLowWater(t, b, b.store, "b")
			enableLowWater(t, b, b.store, "a", "b")
			b.append(t, b.dueSince(time.Hour, msgs("a", "", 10, "a")...)...)
			b.append(t, b.dueSince(time.Minute, msgs("b", "", 10, "b")...)...)
			for i := range 3 {
				require.Equal(t, fmt.Sprintf("b:b-%d", i), b.claim(t, 1, "b")[0].ID)
				require.Equal(t, fmt.Sprintf("a:a-%d", i), b.claim(t, 1, "a", "b")[0].ID)
			}
		},
	})
}

// dueSince backdates the messages by ago, spaced one millisecond apart.
func (b *bundle) dueSince(ago time.Duration, all ...outbox.Message) []outbox.Message {
	for i := range all {
		all[i].NotBefore = b.clock.Now().Add(-ago + time.Duration(i)*time.Millisecond)
	}
	return all
}

// advanceLowWater claims and returns the first of three events of an old key. It then claims five of twenty
// newer events, which moves the low-water mark past the old key.
func (b *bundle) advanceLowWater(t *testing.T) *outbox.Delivery {
	t.Helper()
	enableLowWater(t, b, b.store, "h")
	b.append(t, b.dueSince(time.Hour, msgs("old", "old", 3)...)...)
	b.append(t, b.dueSince(time.Minute, msgs("m", "", 20)...)...)
	first := b.claim(t, 1)[0]
	require.Equal(t, "h:old-0", first.ID)
	require.Equal(t, "h:m-0", b.claim(t, 5)[0].ID)
	return first
}

// enableLowWater makes the store claim enough deliveries for these handlers that it starts using a low-water
// mark.
func enableLowWater(t *testing.T, b *bundle, s *outbox.Store, handlers ...string) {
	t.Helper()
	const n = 1000
	b.append(t, b.dueSince(2*time.Hour, msgs("taken-"+handlers[0]+fmt.Sprint(len(handlers)), "", n, handlers[0])...)...)
	ds, err := s.Claim(t.Context(), outbox.ClaimOptions{Handlers: handlers, Limit: n})
	require.NoError(t, err)
	require.Len(t, ds, n)
	require.NoError(t, s.Complete(t.Context(), ds...))
}

// TestConcurrentClaimersDeliverAllInOrder runs eight claimers on two stores, so that they share each store's
// scan state.
func TestConcurrentClaimersDeliverAllInOrder(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	b := newBundle(t)
	const keys, each = 20, 10
	for i := range each {
		var all []outbox.Message
		for k := range keys {
			all = append(all, msg(fmt.Sprintf("e-%d-%02d", k, i), fmt.Sprintf("k-%d", k), "h", "g"))
		}
		b.append(t, all...)
	}
	stores := []*outbox.Store{b.store, b.newStore(t, b.client)}
	var mu sync.Mutex
	order := map[string][]string{}
	left := 2 * keys * each
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	mongotest.Concurrently(8, func(i int) {
		for {
			ds, err := stores[i%2].Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h", "g"}, Limit: 5})
			if err != nil {
				t.Error(err)
				return
			}
			mu.Lock()
			for _, d := range ds {
				keyQueue := d.Handler + ":" + d.Message.Key
				order[keyQueue] = append(order[keyQueue], d.ID)
			}
			left -= len(ds)
			done := left <= 0
			mu.Unlock()
			if err := stores[i%2].Complete(ctx, ds...); err != nil {
				t.Error(err)
				return
			}
			if done {
				return
			}
		}
	})
	require.Len(t, order, 2*keys)
	for keyQueue, ids := range order {
		require.Len(t, ids, each, keyQueue)
		require.True(t, slices.IsSorted(ids), "%s: %v", keyQueue, ids)
	}
}

// TestAClaimDoesNotWaitForALockedDelivery completes a delivery in a transaction that stays open, like a
// worker killed before its commit. The server keeps the delivery locked for up to a minute, which is longer
// than the lease.
func TestAClaimDoesNotWaitForALockedDelivery(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	b.append(t, msg("locked", ""))
	locked := b.claimOne(t)
	sess, err := b.client.StartSession()
	require.NoError(t, err)
	defer sess.EndSession(t.Context())
	require.NoError(t, sess.StartTransaction())
	require.NoError(t, b.store.Complete(mongo.NewSessionContext(t.Context(), sess), locked))
	b.clock.Advance(time.Minute)
	b.append(t, msgs("free", "", 25)...)

	var sent *mongotest.Commands
	b.store, sent = b.monitoredStore(t)
	first := b.claim(t, 10)
	require.Contains(t, []int{9, 10}, len(first), "all but the locked one")
	second := b.claim(t, 20)
	require.Len(t, append(first, second...), 25)
	tries := slices.DeleteFunc(sent.Commands(), func(c mongotest.Command) bool {
		return c.Name != "update" || !bytes.Contains(c.Body, []byte(locked.ID))
	})
	require.NotEmpty(t, tries)
	for _, try := range tries {
		require.Less(t, try.TimeLeft, time.Second, "no write waits long for the lock")
	}

	require.NoError(t, sess.AbortTransaction(t.Context()))
	require.Eventually(t, func() bool {
		ds, err := b.store.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"h"}})
		return err == nil && len(ds) == 1 && ds[0].Message.ID == "locked"
	}, mongotest.Timeout, 50*time.Millisecond, "the delivery is claimed once the lock is released")
}

// TestBlockedHeadsDoNotEndAClaim requeues dead letters while their successors run. They sort first among the
// due deliveries, but cannot be claimed yet.
func TestBlockedHeadsDoNotEndAClaim(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	b := newBundle(t)
	for i := range 80 {
		key := fmt.Sprintf("k-%d", i)
		b.append(t, msg("first-"+key, key), msg("second-"+key, key))
	}
	dead := b.claim(t, 80)
	for _, d := range dead {
		require.NoError(t, b.store.Bury(t.Context(), d, nil))
	}
	require.Len(t, b.claim(t, 80), 80, "the second of each key runs")
	n, err := b.store.Requeue(t.Context(), idsOf(dead)...)
	require.NoError(t, err)
	require.Equal(t, 80, n)
	b.clock.Advance(time.Second)
	b.append(t, msg("free", ""))
	require.Equal(t, []string{"h:free"}, idsOf(b.claim(t, 1)))
}
