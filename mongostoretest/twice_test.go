package mongostoretest_test

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// runTwice places an order, runs it to the end with handlers wrapped by Twice, and returns the failure
// messages.
func runTwice(t *testing.T, override func(*mongostore.Store, *mongostore.Handlers), except ...string) string {
	t.Helper()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	h := newIdempotentHandlers(store)
	override(store, &h)
	placeOrder(t, store, &clock)
	return failureOutput(t, func(tb testing.TB) {
		clock.RunUntilIdle(tb, newRelay(t, store, mongostoretest.Twice(tb, store, h, except...)))
	})
}

func TestTwiceAcceptsIdempotentHandlers(t *testing.T) {
	t.Parallel()
	require.Empty(t, runTwice(t, func(*mongostore.Store, *mongostore.Handlers) {}))
}

func TestTwiceDetectsDoubleCharge(t *testing.T) {
	t.Parallel()
	withoutEventID := func(store *mongostore.Store, h *mongostore.Handlers) {
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			return applyCharge(ctx, store, e, mongostore.UpdateOptions{Create: true})
		}
	}
	output := runTwice(t, withoutEventID)
	require.Contains(t, output, "outbox:order-1:1 was delivered twice")
	require.Contains(t, output, "executions.balance of account-1: -4200 -> -8400\n")
	require.NotContains(t, output, "timeout:", "the timer is acknowledged by its commit")
	require.Empty(t, runTwice(t, withoutEventID, "executions.balance"))
}

func TestTwiceDetectsRepeatedEmitsAndTimers(t *testing.T) {
	t.Parallel()
	output := runTwice(t, func(store *mongostore.Store, h *mongostore.Handlers) {
		calls := 0
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			calls++
			return updateOrder(ctx, store, e.ExecutionID, func(ch *mongostore.Changes) {
				if calls <= 2 {
					ch.Emits = []mongostore.Emit{{Event: Charge{calls}}}
					ch.Timers = []mongostore.TimerOp{{Path: "Remind", FireAt: time.Date(2024, 1, calls, 0, 0, 0, 0, time.UTC)}}
				}
			})
		}
	})
	require.Contains(t, output, "executions.new event 3 of order-1: (absent) -> {")
	require.Contains(t, output, "executions.new timer Remind of order-1: 2024-01-01 00:00:00 -> 2024-01-02 00:00:00")
}

func TestTwiceDetectsErrorOnRedelivery(t *testing.T) {
	t.Parallel()
	output := runTwice(t, func(_ *mongostore.Store, h *mongostore.Handlers) {
		done := false
		h.Outbox = func(context.Context, mongostore.OutboxEntry) error {
			if done {
				return errors.New("already charged")
			}
			done = true
			return nil
		}
	})
	require.Contains(t, output, "the second delivery failed: already charged")
}

func TestTwiceDetectsPanicOnRedelivery(t *testing.T) {
	t.Parallel()
	output := runTwice(t, func(_ *mongostore.Store, h *mongostore.Handlers) {
		calls := 0
		h.Outbox = func(context.Context, mongostore.OutboxEntry) error {
			if calls++; calls == 2 {
				panic("nothing is left")
			}
			return nil
		}
	})
	require.Contains(t, output, "the second delivery failed: panic: nothing is left")
}

func TestTwiceAllowsNestedHandlers(t *testing.T) {
	t.Parallel()
	var clock mongostoretest.Clock
	store := newStore(t, &clock)
	h := newIdempotentHandlers(store)
	calls := 0
	h.Spawn = func(context.Context, mongostore.SpawnEntry) error { calls++; return nil }
	h.Outbox = func(ctx context.Context, _ mongostore.OutboxEntry) error {
		return h.Spawn(ctx, mongostore.SpawnEntry{})
	}
	h = mongostoretest.Twice(t, store, h)
	placeOrder(t, store, &clock)
	clock.RunUntilIdle(t, newRelay(t, store, h))
	require.Equal(t, 2, calls)
}

func TestTwiceDetectsChildCreatedTwice(t *testing.T) {
	t.Parallel()
	run := func(spawn func(context.Context, *mongostore.Store, mongostore.SpawnEntry) error) string {
		var clock mongostoretest.Clock
		store := newStore(t, &clock)
		h := newIdempotentHandlers(store)
		h.Spawn = func(ctx context.Context, s mongostore.SpawnEntry) error { return spawn(ctx, store, s) }
		parent := &Order{Header: mongostore.Header{ID: "order-1"}}
		_, err := store.Commit(t.Context(), parent, mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "parcel-1", RootPath: "Pack"}}})
		require.NoError(t, err)
		return failureOutput(t, func(tb testing.TB) { clock.RunUntilIdle(tb, newRelay(t, store, mongostoretest.Twice(tb, store, h))) })
	}
	output := run(func(ctx context.Context, store *mongostore.Store, s mongostore.SpawnEntry) error {
		_, err := store.Commit(ctx, &Order{Header: mongostore.Header{ID: s.ChildID, ParentID: s.ParentID}}, mongostore.Changes{})
		return err
	})
	require.Contains(t, output, "already exists")
	require.Contains(t, output, "Create the child with Store.CreateChild")
	require.Empty(t, run(func(ctx context.Context, store *mongostore.Store, s mongostore.SpawnEntry) error {
		_, err := store.CreateChild(ctx, s, &Order{Header: mongostore.Header{ID: s.ChildID, ParentID: s.ParentID}}, mongostore.Changes{})
		return err
	}))
}

func TestTwiceAllowsHandlerToDeleteExecution(t *testing.T) {
	t.Parallel()
	require.Empty(t, runTwice(t, func(store *mongostore.Store, h *mongostore.Handlers) {
		h.Timer = func(ctx context.Context, t mongostore.Timer) error { return store.Delete(ctx, t.ExecutionID, 1) }
	}))
}

var upsert = options.Replace().SetUpsert(true)

type Paid struct {
	Cents int `json:"cents"`
}

func (Paid) EventType() string { return "paid.v1" }

// newOutbox returns an outbox store, or skips the test if the server does not support transactions.
func newOutbox(t *testing.T, client *mongo.Client, database string, clock *mongostoretest.Clock) *outbox.Store {
	t.Helper()
	store, err := outbox.New(client, outbox.Config{Database: database, Clock: clock})
	require.NoError(t, err)
	if err = store.Setup(t.Context()); errors.Is(err, outbox.ErrNoTransactions) {
		t.Skip("the configured server does not support transactions")
	}
	require.NoError(t, err)
	return store
}

func TestRelayAndBusRunTogether(t *testing.T) {
	t.Parallel()
	client, database := mongostoretest.Database(t)
	var clock mongostoretest.Clock
	events := newOutbox(t, client, database, &clock)
	store, err := mongostore.New(client, mongostore.Config{Database: database, Clock: &clock})
	require.NoError(t, err)
	bus, err := outbox.NewBus(events, outbox.BusConfig{})
	require.NoError(t, err)
	var paid []Paid
	handle := func(_ context.Context, e outbox.Event[Paid]) error {
		paid = append(paid, e.Payload)
		return nil
	}
	require.NoError(t, outbox.Subscribe(bus, "ledger", mongostoretest.EventTwice(t, events, handle), outbox.SubscribeOptions{}))
	h := newIdempotentHandlers(store)
	h.Outbox = bus.Forward(func(mongostore.OutboxEntry) string { return Paid{}.EventType() })
	relay := newRelay(t, store, mongostoretest.Twice(t, store, h))

	placeOrder(t, store, &clock)
	clock.RunUntilIdle(t, relay, bus)
	require.Equal(t, []Paid{{4200}, {4200}}, paid, "side effects outside the database happen twice")
	mongostoretest.RequireStatus(t, store, "order-1", "LATE")
	mongostoretest.RequireNothingPending(t, relay, bus)
}

func TestEventTwiceDetectsDuplicateInsert(t *testing.T) {
	t.Parallel()
	client, database := mongostoretest.Database(t)
	mails := client.Database(database).Collection("mails")
	clock := mongostoretest.NewClock(time.Now())
	store := newOutbox(t, client, database, clock)
	send := func(id func(outbox.Event[Paid]) any) func(context.Context, outbox.Event[Paid]) error {
		return func(ctx context.Context, e outbox.Event[Paid]) error {
			_, err := mails.ReplaceOne(ctx, bson.D{{Key: "_id", Value: id(e)}}, bson.D{{Key: "cents", Value: e.Payload.Cents}}, upsert)
			return err
		}
	}
	run := func(handle func(context.Context, outbox.Event[Paid]) error) string {
		return failureOutput(t, func(tb testing.TB) {
			bus, err := outbox.NewBus(store, outbox.BusConfig{})
			require.NoError(t, err)
			require.NoError(t, outbox.Subscribe(bus, "mailer", mongostoretest.EventTwice(tb, store, handle), outbox.SubscribeOptions{}))
			require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
				return bus.Publish(ctx, outbox.PublishOptions{NotBefore: clock.Now().Add(time.Hour)}, Paid{4200})
			}))
			clock.RunUntilIdle(tb, bus)
			mongostoretest.RequireNothingPending(tb, bus)
		})
	}
	require.Contains(t, run(send(func(outbox.Event[Paid]) any { return bson.NewObjectID() })), "mails: document inserted: {_id: ")
	require.Empty(t, run(send(func(e outbox.Event[Paid]) any { return e.ID })))
}

func TestEventTwiceRecognisesStoreCollections(t *testing.T) {
	t.Parallel()
	client, database := mongostoretest.Database(t)
	var clock mongostoretest.Clock
	events := newOutbox(t, client, database, &clock)
	store, err := mongostore.New(client, mongostore.Config{Database: database, Clock: &clock, Prefix: "shop_"})
	require.NoError(t, err)
	run := func(handle func(context.Context, outbox.Event[Paid]) error) string {
		bus, err := outbox.NewBus(events, outbox.BusConfig{})
		require.NoError(t, err)
		return failureOutput(t, func(tb testing.TB) {
			require.NoError(t, outbox.Subscribe(bus, "ledger", mongostoretest.EventTwice(tb, events, handle), outbox.SubscribeOptions{}))
			require.NoError(t, events.Transaction(t.Context(), func(ctx context.Context) error {
				return bus.Publish(ctx, outbox.PublishOptions{}, Paid{4200})
			}))
			clock.RunUntilIdle(tb, bus)
		})
	}
	require.Empty(t, run(func(ctx context.Context, _ outbox.Event[Paid]) error {
		var order Order
		_, err := store.Update(ctx, "order-1", &order, mongostore.UpdateOptions{Create: true}, func(*mongostore.Changes) error {
			order.Status = "PAID"
			return nil
		})
		return err
	}), "a commit that changes only the version is harmless")
	require.Contains(t, run(func(ctx context.Context, _ outbox.Event[Paid]) error {
		count := bson.D{{Key: "$inc", Value: bson.D{{Key: "paid", Value: 1}}}}
		_, err := client.Database(database).Collection("counters").UpdateByID(ctx, "today", count, options.UpdateOne().SetUpsert(true))
		return err
	}), "counters.paid of today: 1 -> 2", "this collection belongs to the application")
}

func TestEventTwiceIgnoresWritesOfOtherHandlers(t *testing.T) {
	t.Parallel()
	client, database := mongostoretest.Database(t)
	db := client.Database(database)
	var clock mongostoretest.Clock
	store := newOutbox(t, client, database, &clock)
	bus, err := outbox.NewBus(store, outbox.BusConfig{})
	require.NoError(t, err)
	write := func(ctx context.Context, collection string, id any) error {
		_, err := db.Collection(collection).ReplaceOne(ctx, bson.D{{Key: "_id", Value: id}}, bson.D{}, upsert)
		return err
	}
	mail := func(ctx context.Context, e outbox.Event[Paid]) error { return write(ctx, "mails", e.ID) }
	count := func(ctx context.Context, _ outbox.Event[Paid]) error { return write(ctx, "totals", bson.NewObjectID()) }
	require.NoError(t, db.CreateCollection(t.Context(), "totals"))
	require.NoError(t, outbox.Subscribe(bus, "mailer", mongostoretest.EventTwice(t, store, mail), outbox.SubscribeOptions{}))
	require.NoError(t, outbox.Subscribe(bus, "totals", mongostoretest.EventTwice(t, store, count), outbox.SubscribeOptions{Transactional: true}))
	require.NoError(t, store.Transaction(t.Context(), func(ctx context.Context) error {
		return bus.Publish(ctx, outbox.PublishOptions{}, slices.Repeat([]outbox.Payload{Paid{4200}}, 20)...)
	}))
	clock.RunUntilIdle(t, bus)
	mongostoretest.RequireNothingPending(t, bus)
}
