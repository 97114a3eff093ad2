package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestFinish(t *testing.T) { run(t, finishTests) }

// leaseOps are the methods that require a lease on the delivery.
var leaseOps = map[string]func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error{
	"Complete": func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error { return s.Complete(ctx, d) },
	"Bury": func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error {
		return s.Bury(ctx, d, errors.New("no"))
	},
	"Release": func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error { return s.Release(ctx, d) },
	"Retry": func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error {
		return s.Retry(ctx, d, time.Minute, errors.New("no"))
	},
	"Extend": func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error {
		return s.Extend(ctx, d, time.Minute)
	},
}

// statusAfter is the delivery's status after each of leaseOps.
var statusAfter = map[string]string{"Complete": "completed", "Bury": "dead", "Release": "pending", "Retry": "pending", "Extend": "processing"}

var finishTests = tests{
	"StaleLeaseTokenChangesNothing": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for name, end := range leaseOps {
			key := "cart-" + name
			b.append(t, msg("e-"+name, key, "mailer"), msg("next-"+name, key, "mailer"))
			w1 := b.claimOne(t, "mailer")
			b.clock.Advance(31 * time.Second)
			w2 := b.claimOne(t, "mailer")
			require.Equal(t, w1.ID, w2.ID)
			before := allDocs(t, b.deliveries)
			lost := *w1
			err := end(t.Context(), b.store, w1)
			require.ErrorIs(t, err, mongostore.ErrLeaseLost, name)
			var l *mongostore.LeaseLostError
			require.ErrorAs(t, err, &l, name)
			require.Equal(t, []string{w1.ID}, l.IDs, name)
			require.Empty(t, b.claim(t, 10, "mailer"), "a successor promoted by the failed call is not claimable")
			require.Equal(t, docString(before, w1.ID), b.doc(t, w1.ID).String(), name)
			require.Equal(t, lost.Until, w1.Until, name)
			b.complete(t, w2)
			require.ErrorIs(t, end(t.Context(), b.store, w1), mongostore.ErrLeaseLost, name)
			require.Equal(t, "completed", b.status(t, w1.ID))
			b.complete(t, b.claimOne(t, "mailer"))
		}
	},

	"ExpiredLeaseIsValidUntilTakenOver": func(t *testing.T, b *bundle) {
		for name, end := range leaseOps {
			b.append(t, msg("e-"+name, "", name))
			d := b.claimOne(t, name)
			b.clock.Advance(time.Hour)
			require.NoError(t, end(t.Context(), b.store, d), name)
			require.Equal(t, statusAfter[name], b.status(t, d.ID))
		}
	},

	"EachDeliveryIsCompletedOnceUnderExpiringLeases": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		const items = 200
		b.append(t, msgs("e", "", items)...)
		var mu sync.Mutex
		completed := map[string]int{}
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		held := make(chan *outbox.Delivery)
		mongotest.Concurrently(8, func(i int) {
			for ctx.Err() == nil {
				if i < 4 { // claimer, whose leases expire immediately
					b.clock.Advance(time.Millisecond)
					ds, err := b.store.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h"}, LeaseFor: time.Millisecond})
					if err != nil && ctx.Err() == nil {
						t.Error(err)
						return
					}
					for _, d := range ds {
						select {
						case held <- d:
						case <-ctx.Done():
						}
					}
					continue
				}
				select { // slow completer
				case d := <-held:
					err := b.store.Complete(ctx, d)
					mu.Lock()
					if err == nil {
						completed[d.ID]++
					} else if !errors.Is(err, mongostore.ErrLeaseLost) && ctx.Err() == nil {
						t.Error(err)
					}
					if len(completed) == items {
						cancel()
					}
					mu.Unlock()
				case <-ctx.Done():
				}
			}
		})
		require.Len(t, completed, items)
		for id, n := range completed {
			require.Equal(t, 1, n, id)
			require.Equal(t, "completed", b.status(t, id))
		}
	},

	"EachMethodWritesTheExpectedFields": func(t *testing.T, b *bundle) {
		for name, end := range leaseOps {
			b.append(t, msg("e-"+name, "k-"+name, name))
			require.NoError(t, b.store.Retry(t.Context(), b.claimOne(t, name), 0, errors.New("first")), "first attempt")
			claimed := b.clock.Advance(time.Second)
			d := b.claimOne(t, name)
			require.Equal(t, []any{2, "first"}, []any{d.Attempt, d.LastError})
			now := b.clock.Advance(time.Second)
			require.NoError(t, end(t.Context(), b.store, d), name)
			doc := b.doc(t, d.ID)
			require.Equal(t, statusAfter[name], doc.Lookup("status").StringValue())
			attempts, lastError := 2, "first"
			if name == "Release" {
				attempts = 1
			}
			require.EqualValues(t, attempts, doc.Lookup("attempts").AsInt64(), name)
			if name == "Bury" || name == "Retry" {
				lastError = "no"
			}
			require.Equal(t, lastError, doc.Lookup("last_error").StringValue(), name)
			switch name {
			case "Complete", "Bury":
				require.Equal(t, now, doc.Lookup("finished_at").Time().UTC())
				require.Zero(t, doc.Lookup("due_at"))
				require.Zero(t, doc.Lookup("active_lane"))
				require.Empty(t, b.claim(t, 10, name))
			case "Release":
				require.Equal(t, claimed.Add(-time.Second), doc.Lookup("due_at").Time().UTC(), "the due time is restored")
				require.Equal(t, 2, b.claimOne(t, name).Attempt)
			case "Retry":
				require.Equal(t, now.Add(time.Minute), doc.Lookup("due_at").Time().UTC())
				require.Empty(t, b.claim(t, 10, name))
			case "Extend":
				require.Equal(t, now.Add(time.Minute), doc.Lookup("due_at").Time().UTC())
				require.Equal(t, now.Add(time.Minute), d.Until)
			}
		}
	},

	"SuccessorIsClaimableImmediately": func(t *testing.T, b *bundle) {
		for _, name := range []string{"Complete", "Bury"} {
			b.append(t, msg("a-"+name, name), msg("b-"+name, name), msg("c-"+name, name))
			for _, id := range []string{"a", "b"} {
				d := b.claimOne(t)
				require.Equal(t, "h:"+id+"-"+name, d.ID)
				require.NoError(t, leaseOps[name](t.Context(), b.store, d))
			}
			late := b.claimOne(t)
			b.append(t, msg("d-"+name, name), msg("e-"+name, name)) // appended after c was claimed
			require.NoError(t, leaseOps[name](t.Context(), b.store, late))
			d := b.claimOne(t)
			require.Equal(t, "h:d-"+name, d.ID)
			foreign := &outbox.Delivery{ID: d.ID, Token: d.Token} // as another process would pass it
			require.NoError(t, leaseOps[name](t.Context(), b.newStore(t, b.client), foreign))
			b.complete(t, b.claimOne(t))
		}
	},

	"LostLeaseDoesNotFailTheRestOfTheBatch": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 3)...)
		b.append(t, msg("k-0", "k"), msg("k-1", "k"))
		ds := b.claim(t, 10)
		require.Len(t, ds, 4)
		var stolen *outbox.Delivery
		for _, d := range ds {
			if d.ID == "h:e-1" {
				stolen = d
			}
		}
		require.NoError(t, b.store.Release(t.Context(), stolen))
		err := b.store.Complete(t.Context(), append(ds, &outbox.Delivery{ID: "h:never", Token: "x"})...)
		var l *mongostore.LeaseLostError
		require.ErrorAs(t, err, &l)
		require.ElementsMatch(t, []string{"h:e-1", "h:never"}, l.IDs)
		require.Equal(t, "pending", b.status(t, "h:e-1"))
		for _, id := range []string{"h:e-0", "h:e-2", "h:k-0"} {
			require.Equal(t, "completed", b.status(t, id))
		}
		require.ElementsMatch(t, []string{"h:e-1", "h:k-1"}, idsOf(b.claim(t, 10)))
	},

	"DeliveriesOfSeveralClaimsAreCompletedTogether": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "", 4)...)
		ds := append(b.claim(t, 2), b.claim(t, 2)...)
		b.complete(t, append(ds, ds...)...)
		require.Equal(t, int64(4), b.stats(t).Completed)
		b.complete(t)
		b.complete(t, ds...)
		require.Equal(t, int64(4), b.stats(t).Completed, "Complete is idempotent")
	},

	"ExtendFailsOnceAnotherDeliveryHoldsTheLane": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		first := b.claimOne(t)
		require.NoError(t, b.store.Bury(t.Context(), first, nil))
		second := b.claimOne(t)
		b.clock.Advance(time.Minute) // expires the lease on second
		_, err := b.store.Requeue(t.Context(), first.ID)
		require.NoError(t, err)
		require.Equal(t, first.ID, b.claimOne(t).ID)
		require.ErrorIs(t, b.store.Extend(t.Context(), second, time.Hour), mongostore.ErrLeaseLost)
		require.False(t, b.doc(t, second.ID).Lookup("due_at").Time().After(b.clock.Now()), "the lost lease does not block its lane")
		require.ErrorIs(t, b.store.Complete(t.Context(), second), mongostore.ErrLeaseLost)
	},

	"ExtendOfALiveLeaseWinsOverAnUnverifiedClaim": func(t *testing.T, b *bundle) {
		b.append(t, msgs("e", "k", 2)...)
		first := b.claimOne(t)
		require.NoError(t, b.store.Bury(t.Context(), first, nil))
		second := b.claimOne(t)
		_, err := b.store.Requeue(t.Context(), first.ID)
		require.NoError(t, err)
		edit(t, b.deliveries, first.ID, bson.D{{Key: "$set", Value: bson.D{ // a claim between its lease and partitionAcquiredLeases
			{Key: "status", Value: "processing"}, {Key: "token", Value: "another"}, {Key: "due_at", Value: b.clock.Now().Add(time.Minute)}}}})
		require.NoError(t, b.store.Extend(t.Context(), second, time.Minute))
		b.complete(t, second)
	},
	"BuryAcceptsAListedDeliveryUnlessItIsLeased": func(t *testing.T, b *bundle) {
		b.append(t, append(msgs("e", "k", 3), msg("alone", ""))...)
		b.failAllDue(t, time.Hour)
		bury := func(id string) error {
			page, err := b.store.List(t.Context(), outbox.ListOptions{})
			require.NoError(t, err)
			i := slices.IndexFunc(page.Items, func(d outbox.Delivery) bool { return d.ID == id })
			require.Empty(t, page.Items[i].Token)
			return b.store.Bury(t.Context(), &page.Items[i], errors.New("by an operator"))
		}
		require.ErrorIs(t, bury("h:e-1"), mongostore.ErrLeaseLost, "a waiting delivery cannot be dead-lettered")
		require.NoError(t, bury("h:alone"))
		require.ErrorIs(t, bury("h:alone"), mongostore.ErrLeaseLost, "the delivery is already dead")
		require.NoError(t, bury("h:e-0"))
		require.Equal(t, "by an operator", b.doc(t, "h:e-0").Lookup("last_error").StringValue())

		next := b.claimOne(t)
		require.Equal(t, "h:e-1", next.ID, "the successor is due immediately")
		require.ErrorIs(t, bury(next.ID), mongostore.ErrLeaseLost, "the delivery is leased")
		b.clock.Advance(time.Minute)
		require.NoError(t, bury(next.ID))
		require.ErrorIs(t, b.store.Complete(t.Context(), next), mongostore.ErrLeaseLost)
		b.complete(t, b.claimOne(t))
		require.Equal(t, outbox.Stats{Completed: 1, Dead: 3}, b.stats(t))
	},

	"CauseIsTruncatedAndMadeValidUTF8": func(t *testing.T, b *bundle) {
		for i, end := range []func(d *outbox.Delivery, cause error) error{
			func(d *outbox.Delivery, cause error) error { return b.store.Bury(t.Context(), d, cause) },
			func(d *outbox.Delivery, cause error) error { return b.store.Retry(t.Context(), d, time.Hour, cause) },
		} {
			for j, cause := range []string{"$status", "a\xffb", strings.Repeat("ä", 10_000)} {
				b.append(t, msg(fmt.Sprintf("e-%d-%d", i, j), ""))
				d := b.claimOne(t)
				require.NoError(t, end(d, errors.New(cause)))
				text := b.doc(t, d.ID).Lookup("last_error").StringValue()
				require.Equal(t, []string{"$status", "a\uFFFDb", strings.Repeat("ä", 2048) + "..."}[j], text)
			}
		}
	},

	"OnlyCompleteJoinsATransaction": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", "k"))
		d := b.claimOne(t)
		ctx, session := b.begin(t)
		for name, end := range leaseOps {
			if name != "Complete" {
				require.ErrorIs(t, end(ctx, b.store, d), mongostore.ErrInvalid, name)
			}
		}
		require.NoError(t, b.store.Complete(ctx, d))
		require.Equal(t, "processing", b.status(t, d.ID))
		require.NoError(t, session.AbortTransaction(t.Context()))
		require.Equal(t, "processing", b.status(t, d.ID))
		require.ErrorIs(t, b.store.Complete(ctx, d), outbox.ErrOutsideTransaction)
		for _, name := range []string{"Extend", "Bury"} { // these methods ignore a session without a transaction
			require.NoError(t, leaseOps[name](ctx, b.store, d), name)
		}
	},

	"CompleteInACallerManagedTransactionPromotesTheSuccessor": func(t *testing.T, b *bundle) {
		for _, known := range []bool{true, false} {
			key := fmt.Sprint("k-", known)
			b.append(t, msg("a-"+key, key))
			if known {
				b.append(t, msg("b-"+key, key))
			}
			d := b.claimOne(t)
			if !known {
				b.append(t, msg("b-"+key, key))
			}
			ctx, session := b.begin(t)
			require.NoError(t, b.store.Complete(ctx, d))
			require.Empty(t, b.claim(t, 10), "the successor is not claimable before the commit")
			require.NoError(t, session.CommitTransaction(t.Context()))
			var next []*outbox.Delivery
			eventually(t, func() bool { next = b.claim(t, 10); return len(next) > 0 }, "the successor is claimed")
			require.Equal(t, []string{"h:b-" + key}, idsOf(next))
			b.complete(t, next...)
		}
	},

	"CompleteInATransactionReportsALostLease": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", ""), msg("e-2", ""))
		ds := b.claim(t, 10)
		require.NoError(t, b.store.Release(t.Context(), ds[0]))
		orders := b.db.Collection("orders")
		err := b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if _, err := orders.InsertOne(ctx, kv("_id", 1)); err != nil {
				return err
			}
			return b.store.Complete(ctx, ds...)
		})
		var l *mongostore.LeaseLostError
		require.ErrorAs(t, err, &l)
		require.Equal(t, []string{ds[0].ID}, l.IDs)
		require.Empty(t, allDocs(t, orders))
		require.Equal(t, "processing", b.status(t, ds[1].ID), "inside a transaction it is all or nothing")
	},

	"CompleteOfAnotherClientsSessionIsRejected": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", ""))
		d := b.claimOne(t)
		sess, err := b.server.Client(t).StartSession()
		require.NoError(t, err)
		defer sess.EndSession(context.Background())
		require.NoError(t, sess.StartTransaction())
		require.ErrorIs(t, b.store.Complete(mongo.NewSessionContext(t.Context(), sess), d), mongostore.ErrInvalid)
		require.Equal(t, "processing", b.status(t, d.ID))
	},

	"LostReplyIsResolvedByTheLeaseToken": func(t *testing.T, b *bundle) {
		s, proxy := b.proxiedStoreNoRetries(t)
		for name, end := range leaseOps {
			b.append(t, msg("e-"+name, "k-"+name, name), msg("next-"+name, "k-"+name, name))
			d := b.claimOne(t, name)
			cut := proxy.Replies().Cut
			proxy.OnReply(mongotest.Once(mongotest.Cut, "update"))
			require.NoError(t, end(t.Context(), s, d), name)
			require.Equal(t, cut+1, proxy.Replies().Cut, name)
			require.Equal(t, statusAfter[name], b.status(t, d.ID), name)
		}
	},

	"ALostRequestIsSentAgain": func(t *testing.T, b *bundle) {
		s, proxy := b.proxiedStoreNoRetries(t)
		for _, name := range []string{"Complete", "Bury"} {
			b.append(t, msg("e-"+name, "k-"+name, name), msg("next-"+name, "k-"+name, name))
			d := b.claimOne(t, name)
			proxy.OnRequest(mongotest.Once(mongotest.Cut, "update"))
			require.NoError(t, leaseOps[name](t.Context(), s, d), name)
			require.Equal(t, statusAfter[name], b.status(t, d.ID), name)
		}
	},

	"OutcomeIsUnknownIfTheReadBackFails": func(t *testing.T, b *bundle) {
		for name, end := range leaseOps {
			if name == "Extend" {
				continue
			}
			s, proxy := b.proxiedStoreNoRetries(t)
			b.append(t, msg("e-"+name, "", name))
			d := b.claimOne(t, name)
			proxy.OnReply(mongotest.Always(mongotest.Cut, "update", "find"))
			require.ErrorIs(t, end(t.Context(), s, d), mongostore.ErrUnknownOutcome, name)
			proxy.OnReply(nil)
			require.NoError(t, end(t.Context(), s, d), "repeating the call resolves the outcome: %s", name)
			require.Equal(t, statusAfter[name], b.status(t, d.ID), name)
		}
	},

	"UnsentExtendDoesNotLoseTheLease": func(t *testing.T, b *bundle) {
		s, proxy := b.proxiedStoreNoRetries(t)
		b.append(t, msg("e-1", ""))
		d := b.claimOne(t)
		proxy.OnRequest(mongotest.Once(mongotest.Cut, "update"))
		err := s.Extend(t.Context(), d, time.Hour)
		require.Error(t, err)
		require.NotErrorIs(t, err, mongostore.ErrLeaseLost)
		require.NoError(t, s.Extend(t.Context(), d, time.Hour))
	},
}

func docString(docs []bson.Raw, id string) string {
	for _, doc := range docs {
		if doc.Lookup("_id").StringValue() == id {
			return doc.String()
		}
	}
	return ""
}

// The transaction still sees the completed delivery under its token, but a read outside it finds nothing.
func TestSecondCompletionInATransactionFailsAfterAPurge(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	b.append(t, msg("e", "k"))
	d := b.claimOne(t)
	b.complete(t, d)
	ctx, _ := b.begin(t)
	require.NoError(t, b.deliveries.FindOne(ctx, kv()).Err()) // opens the snapshot
	purged, err := b.store.Purge(t.Context(), outbox.PurgeOptions{CompletedBefore: b.clock.Now().Add(time.Hour)})
	require.NoError(t, err)
	require.EqualValues(t, 1, purged)
	require.ErrorIs(t, b.store.Complete(ctx, d), mongostore.ErrLeaseLost)
}
