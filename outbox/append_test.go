package outbox_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestAppend(t *testing.T) { run(t, appendTests) }

var appendTests = tests{
	"StoresEventAndDeliveriesWithTheTransaction": func(t *testing.T, b *bundle) {
		orders := b.business()
		m := msg("e-1", "k", "h", "g")
		m.Headers = map[string]any{"trace": "t-1"}
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			if _, err := orders.InsertOne(ctx, kv("_id", "o-1")); err != nil {
				return err
			}
			return b.store.Append(ctx, m)
		}))
		require.Len(t, allDocs(t, orders), 1)
		now := b.clock.Now()
		require.ElementsMatch(t, kv("_id", "e-1", "type", "made", "key", "k", "payload", `"e-1"`, "headers", `{"trace":"t-1"}`,
			"created_at", bson.NewDateTimeFromTime(now), "handlers", bson.A{"h", "g"}), decodeDoc(t, allDocs(t, b.events)[0]))
		require.Equal(t, kv("_id", "h:e-1", "event_id", "e-1", "type", "made", "handler", "h", "key", "k", "sequence", int64(1),
			"status", "pending", "available_at", bson.NewDateTimeFromTime(now), "attempts", int64(0), "requeues", int64(0),
			"due_at", bson.NewDateTimeFromTime(now), "active_lane", "h:k"), decodeDoc(t, b.doc(t, "h:e-1")))
		require.Equal(t, kv("_id", "k", "n", int64(1)), decodeDoc(t, allDocs(t, b.keys)[0]))
	},

	"AbortedTransactionStoresNothing": func(t *testing.T, b *bundle) {
		failed := errors.New("no")
		require.ErrorIs(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			return errors.Join(b.store.Append(ctx, msg("e-1", "k"), msg("e-2", "")), failed)
		}), failed)
		b.requireEmpty(t)
		b.append(t, msg("e-3", "k"))
		require.EqualValues(t, 1, b.claimOne(t).Sequence, "the aborted transaction consumed no sequence number")
	},

	"RequiresAnOpenTransaction": func(t *testing.T, b *bundle) {
		none, err := b.client.StartSession()
		require.NoError(t, err)
		defer none.EndSession(context.Background())
		aborted, session := b.begin(t)
		require.NoError(t, b.store.Append(aborted, msg("e-0", "k")))
		require.NoError(t, session.AbortTransaction(t.Context()))
		committed, session := b.begin(t)
		_, err = b.db.Collection("orders").InsertOne(committed, kv("_id", 1))
		require.NoError(t, err)
		require.NoError(t, session.CommitTransaction(t.Context()))
		other, err := b.server.Client(t).StartSession()
		require.NoError(t, err)
		defer other.EndSession(context.Background())
		require.NoError(t, other.StartTransaction())
		for name, c := range map[string]struct {
			ctx  context.Context
			want error
		}{
			"no session":                {t.Context(), outbox.ErrOutsideTransaction},
			"no transaction":            {mongo.NewSessionContext(t.Context(), none), outbox.ErrOutsideTransaction},
			"aborted transaction":       {aborted, outbox.ErrOutsideTransaction},
			"committed transaction":     {committed, outbox.ErrOutsideTransaction},
			"session of another client": {mongo.NewSessionContext(t.Context(), other), mongostore.ErrInvalid},
			"no session, and no event":  {t.Context(), outbox.ErrOutsideTransaction},
		} {
			events := []outbox.Message{msg("e-1", "k")}
			if strings.HasSuffix(name, "no event") {
				events = nil
			}
			require.ErrorIs(t, b.store.Append(c.ctx, events...), c.want, name)
		}
		b.requireEmpty(t)
	},

	"KnownEventIsNotStoredAgain": func(t *testing.T, b *bundle) {
		store, client, duplicates := b.storeCountingDuplicates(t)
		orders := b.business()
		publish := func(order string, times int) {
			ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
			defer cancel()
			require.NoError(t, store.Transaction(ctx, func(ctx context.Context) error {
				if _, err := client.Database(b.db.Name()).Collection(orders.Name()).InsertOne(ctx, kv("_id", order)); err != nil {
					return err
				}
				for range times {
					if err := store.Append(ctx, msg("e-70", "k", "h", "g")); err != nil {
						return err
					}
				}
				return nil
			}))
		}
		publish("o-7", 2)
		publish("o-8", 1)
		b.append(t, msg("e-70", "k", "h"), msg("e-70", "k", "g"))
		require.Len(t, allDocs(t, orders), 2)
		require.Len(t, allDocs(t, b.events), 1)
		require.Len(t, allDocs(t, b.deliveries), 2)
		require.Zero(t, duplicates.Load())
	},

	"ConcurrentAppendsStoreAnEventOnce": func(t *testing.T, b *bundle) {
		store, _, duplicates := b.storeCountingDuplicates(t)
		rival, _, rivalDuplicates := b.storeCountingDuplicates(t) // the transactions of one store would take turns
		rounds := mongotest.Scale(t, 50, 10)
		for _, many := range []int{1, 70} { // covers both ways of detecting known events
			for round := range rounds {
				key := []string{"", "k"}[round%2]
				batch := msgs(fmt.Sprintf("e-71-%d-%d", many, round), key, many, "h", "g")
				mongotest.Concurrently(2, func(i int) {
					ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					err := appendInTxn(ctx, []*outbox.Store{store, rival}[i], batch...)
					if err != nil {
						t.Errorf("publisher %d: %v", i, err)
					}
				})
			}
		}
		require.Len(t, allDocs(t, b.events), rounds*71)
		require.Len(t, allDocs(t, b.deliveries), 2*rounds*71)
		require.Zero(t, duplicates.Load()+rivalDuplicates.Load())
	},

	"OpenTransactionBlocksOnlyItsKey": func(t *testing.T, b *bundle) {
		t1, session := b.begin(t)
		require.NoError(t, b.store.Append(t1, msg("a1", "acct-1")))
		require.Empty(t, b.claim(t, 10))
		var tries atomic.Int64
		ended := make(chan error, 1)
		go func() {
			ended <- b.store.Transaction(context.Background(), func(ctx context.Context) error {
				tries.Add(1)
				return b.store.Append(ctx, msg("a2", "acct-1"))
			})
		}()
		eventually(t, func() bool { return tries.Load() > 2 }, "the second transaction conflicts")
		require.Empty(t, b.claim(t, 10))
		b.append(t, msg("b1", "acct-2"))
		require.Equal(t, "h:b1", b.claimOne(t).ID)
		require.Empty(t, b.claim(t, 10))
		require.NoError(t, session.CommitTransaction(t.Context()))
		require.NoError(t, <-ended)
		first := b.claimOne(t)
		require.Equal(t, "h:a1", first.ID)
		require.Empty(t, b.claim(t, 10))
		b.complete(t, first)
		second := b.claimOne(t)
		require.Equal(t, []any{"h:a2", int64(1), int64(2)}, []any{second.ID, first.Sequence, second.Sequence})
	},

	"ConcurrentPublishersOfOneKeyKeepOrderAndLoseNothing": func(t *testing.T, b *bundle) {
		const publishers = 16
		events := mongotest.Scale(t, 500, 40)
		ctx, cancel := context.WithTimeout(t.Context(), 4*time.Minute)
		defer cancel()
		var left atomic.Int64
		left.Store(int64(events))
		var mu sync.Mutex
		var done []*outbox.Delivery
		var running atomic.Int64
		work := func() {
			for ctx.Err() == nil {
				ds, err := b.store.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"h"}})
				if err != nil {
					if ctx.Err() == nil {
						t.Errorf("claim: %v", err)
					}
					return
				}
				for _, d := range ds {
					if running.Add(1) != 1 {
						t.Error("two deliveries of one key run concurrently")
					}
					mu.Lock()
					done = append(done, d)
					full := len(done) == events
					mu.Unlock()
					running.Add(-1)
					if err := b.store.Complete(ctx, d); err != nil {
						t.Errorf("complete: %v", err)
					}
					if full {
						cancel()
					}
				}
			}
		}
		stores := []*outbox.Store{b.store, b.newStore(t, b.client)} // publishers take turns within a store, and conflict across stores
		mongotest.Concurrently(publishers+2, func(i int) {
			if i >= publishers {
				work()
				return
			}
			for n := left.Add(-1); n >= 0; n = left.Add(-1) {
				m := msg(fmt.Sprintf("e-%d", n), "acct-1")
				m.Payload = i
				err := appendInTxn(ctx, stores[i%2], m)
				if err != nil && ctx.Err() == nil {
					t.Errorf("publisher %d: %v", i, err)
					return
				}
			}
		})
		require.Len(t, done, events)
		seen := map[string]bool{}
		for i, d := range done {
			require.EqualValues(t, i+1, d.Sequence)
			seen[d.Message.ID] = true
		}
		require.Len(t, seen, events)
	},

	"KnownEventGainsOnlyMissingHandlers": func(t *testing.T, b *bundle) {
		b.append(t, msg("e-1", "k", "h"), msg("e-2", "k", "h"))
		b.complete(t, b.claimOne(t))
		again := msg("e-1", "k", "h", "new")
		b.append(t, again)
		require.Equal(t, "completed", b.status(t, "h:e-1"), "existing deliveries are unchanged")
		require.Contains(t, decodeDoc(t, allDocs(t, b.events)[0]), bson.E{Key: "handlers", Value: bson.A{"h", "new"}})
		require.Len(t, allDocs(t, b.deliveries), 3)
		d := b.claimOne(t, "new")
		require.JSONEq(t, `"e-1"`, string(d.Message.Payload.(json.RawMessage)))
		require.EqualValues(t, 3, d.Sequence, "the new delivery gets the next sequence number")
		b.append(t, again, again)
		require.Len(t, allDocs(t, b.deliveries), 3)
	},

	"KnownEventsInALargeBatchGainOnlyMissingHandlers": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.append(t, msgs("e", "k", 50)...)
		b.append(t, msgs("e", "k", 100, "h", "new")...)
		require.Len(t, allDocs(t, b.events), 100)
		require.Len(t, allDocs(t, b.deliveries), 200)
		var last int64
		for range 100 {
			d := b.claimOne(t, "new")
			require.Greater(t, d.Sequence, last)
			last = d.Sequence
			b.complete(t, d)
		}
	},

	"DuplicateIDsInOneCallMergeTheirHandlers": func(t *testing.T, b *bundle) {
		backing := []string{"h", "mine"}
		first := msg("e-1", "k", "h")
		first.Handlers = backing[:1]
		b.append(t, first, msg("e-1", "k", "h", "g"))
		require.Equal(t, []string{"h", "mine"}, backing, "the caller's slice is not modified")
		require.ElementsMatch(t, []string{"h:e-1", "g:e-1"}, idsOf(b.claim(t, 10, "h", "g")))
		require.Equal(t, []string{"h", "g"}, b.listPage(t, outbox.ListOptions{Handler: "g"})[0].Message.Handlers)
	},

	"AssignsSequenceNumbersInMessageOrder": func(t *testing.T, b *bundle) {
		b.append(t, msg("a-0", "a"), msg("b-0", "b"), msg("a-1", "a"), msg("none", ""), msg("b-1", "b"))
		b.append(t, msg("a-2", "a"))
		numbers := map[string]int64{}
		for _, d := range b.listPage(t, outbox.ListOptions{}) {
			numbers[d.ID] = d.Sequence
		}
		require.Equal(t, map[string]int64{"h:a-0": 1, "h:a-1": 2, "h:a-2": 3, "h:b-0": 1, "h:b-1": 2, "h:none": 0}, numbers)
	},

	"TwoOpenTransactionsOfOneKeyConflict": func(t *testing.T, b *bundle) {
		first, session := b.begin(t)
		second, _ := b.begin(t)
		require.NoError(t, b.store.Append(first, msg("e-1", "k")))
		err := b.store.Append(second, msg("e-2", "k"))
		var labeled mongo.LabeledError
		require.ErrorAs(t, err, &labeled)
		require.True(t, labeled.HasErrorLabel("TransientTransactionError"), "%v", err)
		require.NoError(t, session.CommitTransaction(t.Context()))
		require.Len(t, allDocs(t, b.deliveries), 1)
	},

	"EventsOfACallerManagedTransactionAreAllDelivered": func(t *testing.T, b *bundle) {
		ctx, session := b.begin(t)
		require.NoError(t, b.store.Append(ctx, msg("e-1", "k")))
		require.NoError(t, b.store.Append(ctx, msg("e-2", "k"), msg("e-3", "k")))
		require.NoError(t, session.CommitTransaction(t.Context()))
		for i := range 3 {
			eventually(t, func() bool {
				ds := b.claim(t, 10)
				if len(ds) == 0 {
					return false
				}
				require.Equal(t, []string{fmt.Sprintf("h:e-%d", i+1)}, idsOf(ds))
				b.complete(t, ds...)
				return true
			}, "the key's next delivery is claimed")
		}
	},

	"LaterAppendsInATransactionWaitBehindEarlierOnes": func(t *testing.T, b *bundle) {
		require.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
			return errors.Join(b.store.Append(ctx, msg("e-1", "k")), b.store.Append(ctx, msg("e-2", "k")), b.store.Append(ctx, msg("e-2", "k", "g")))
		}))
		require.Equal(t, "waiting", b.status(t, "h:e-2"))
		require.Equal(t, "pending", b.status(t, "g:e-2"))
		for _, id := range []string{"h:e-1", "h:e-2"} {
			d := b.claimOne(t)
			require.Equal(t, id, d.ID)
			b.complete(t, d)
		}
	},

	"NotBeforeDelaysTheEventAndLaterEventsOfItsKey": func(t *testing.T, b *bundle) {
		m := msg("e-1", "k")
		m.NotBefore = b.clock.Now().Add(time.Hour + 900*time.Microsecond)
		b.append(t, m, msg("e-2", "k"), msg("e-3", "other"))
		require.Equal(t, "h:e-3", b.claimOne(t).ID)
		b.clock.Advance(time.Hour - time.Millisecond)
		require.Equal(t, "h:e-3", b.claimOne(t).ID, "the lease on e-3 has expired")
		b.clock.Advance(time.Millisecond)
		require.Equal(t, "h:e-1", b.claimOne(t).ID, "NotBefore has millisecond precision")
	},

	"SizeLimitIsExactly16MiBMinus64KiB": func(t *testing.T, b *bundle) {
		m := msg("big", "k")
		m.Payload = ""
		b.append(t, m)
		rest := 16<<20 - 64<<10 - len(allDocs(t, b.events)[0])
		for _, many := range []int{0, 70} {
			m.ID = fmt.Sprintf("b%02d", many)
			stored := b.count(t, b.events)
			m.Payload = strings.Repeat("x", rest+1)
			err := appendInTxn(t.Context(), b.store, append(msgs("beside", "", many), m)...)
			require.ErrorIs(t, err, mongostore.ErrTooLarge)
			require.ErrorIs(t, err, mongostore.ErrInvalid)
			var v *mongostore.ValidationError
			require.ErrorAs(t, err, &v)
			require.Equal(t, fmt.Sprintf("Message[%d].Payload", many), v.Field)
			require.Equal(t, stored, b.count(t, b.events), "nothing is stored")
			m.Payload = strings.Repeat("x", rest)
			b.append(t, append(msgs("beside", "", many), m)...)
		}
	},
}

func decodeDoc(t testing.TB, doc bson.Raw) (d bson.D) {
	t.Helper()
	require.NoError(t, bson.Unmarshal(doc, &d))
	return d
}

func (b *bundle) count(t testing.TB, coll *mongo.Collection) int64 {
	t.Helper()
	n, err := coll.CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	return n
}

func (b *bundle) requireEmpty(t testing.TB) {
	t.Helper()
	for _, coll := range []*mongo.Collection{b.events, b.deliveries, b.keys} {
		require.Empty(t, allDocs(t, coll), coll.Name())
	}
}

// storeCountingDuplicates returns a new store, its client, and the number of duplicate key errors that the
// client has received.
func (b *bundle) storeCountingDuplicates(t testing.TB) (*outbox.Store, *mongo.Client, *atomic.Int64) {
	t.Helper()
	var seen atomic.Int64
	note := func(text string) {
		if strings.Contains(text, "E11000") {
			seen.Add(1)
		}
	}
	client := b.server.Client(t, options.Client().SetMonitor(&event.CommandMonitor{
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { note(e.Reply.String()) },
		Failed:    func(_ context.Context, e *event.CommandFailedEvent) { note(e.Failure.Error()) },
	}))
	return b.newStore(t, client), client, &seen
}
