package mongostoretest_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

type (
	newApp = func(testing.TB, *mongo.Client, string, *mongostoretest.Clock) mongostoretest.App
	steps  = []func(context.Context) error
)

func crashOutput(t *testing.T, app newApp) string {
	t.Helper()
	return failureOutput(t, func(tb testing.TB) { mongostoretest.CrashAfterEachWrite(tb, app) })
}

// lateFeeApp has an order whose timer emits a fee for an account. The timer's handler makes the given commits.
func lateFeeApp(commits func(timer mongostore.Timer, fee mongostore.Emit) []mongostore.Changes) newApp {
	return func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		h := newIdempotentHandlers(store)
		h.Timer = func(ctx context.Context, timer mongostore.Timer) error {
			for _, changes := range commits(timer, mongostore.Emit{TargetID: "account-1", Event: Charge{Cents: 500}}) {
				require.NoError(t, updateOrder(ctx, store, timer.ExecutionID, func(ch *mongostore.Changes) { *ch = changes }))
			}
			return nil
		}
		relay, err := store.NewRelay(mongostoretest.Twice(t, store, h), mongostore.RelayConfig{LeaseFor: time.Hour})
		require.NoError(t, err)
		place := func(ctx context.Context) error {
			_, err := store.Update(ctx, "order-1", new(Order), mongostore.UpdateOptions{Create: true, EventID: "place"}, func(ch *mongostore.Changes) error {
				ch.Timers = []mongostore.TimerOp{{Path: "Pay.Late", FireAt: clock.Now().Add(48 * time.Hour)}}
				return nil
			})
			return err
		}
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{relay},
			Steps:  steps{place},
			RunFor: 48 * time.Hour, // ends just as the timer fires, so the end must wait for the leases of a crash
			Outcome: func(ctx context.Context) (any, error) {
				var account Account
				if err := store.Load(ctx, "account-1", &account); err != nil && !errors.Is(err, mongostore.ErrNotFound) {
					return nil, err
				}
				return map[string]int{"balance": account.Balance}, nil
			},
		}
	}
}

func TestCrashDetectsAckAndEmitInTwoCommits(t *testing.T) {
	t.Parallel()
	output := crashOutput(t, lateFeeApp(func(timer mongostore.Timer, fee mongostore.Emit) []mongostore.Changes {
		return []mongostore.Changes{{Acks: []mongostore.Entry{timer}}, {Emits: []mongostore.Emit{fee}}}
	}))
	require.Contains(t, output, "the process crashed just after write 3 (update executions: order-1)")
	require.Contains(t, output, "balance: got 0, want -500")
}

func TestCrashAcceptsAckAndEmitInOneCommit(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	mongostoretest.CrashAfterEachWrite(t, lateFeeApp(func(timer mongostore.Timer, fee mongostore.Emit) []mongostore.Changes {
		return []mongostore.Changes{{Acks: []mongostore.Entry{timer}, Emits: []mongostore.Emit{fee}}}
	}))
}

// tally is a count in the database. Its collection has the name of one of the library's.
type tally struct{ coll *mongo.Collection }

func newTally(client *mongo.Client, db string) tally {
	return tally{client.Database(db).Collection("counters")}
}

func (c tally) add(ctx context.Context) error {
	_, err := c.coll.UpdateByID(ctx, "sales", bson.M{"$inc": bson.M{"n": 1}}, options.UpdateOne().SetUpsert(true))
	return err
}

func (c tally) read(ctx context.Context) (any, error) {
	var doc struct{ N int }
	err := c.coll.FindOne(ctx, bson.M{"_id": "sales"}).Decode(&doc)
	return doc.N, err
}

type sold struct{}

func (sold) EventType() string { return "sold" }

func busApp(opts outbox.SubscribeOptions) newApp {
	return func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		store, err := outbox.New(client, outbox.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		require.NoError(t, store.Setup(t.Context()))
		bus, err := outbox.NewBus(store, outbox.BusConfig{})
		require.NoError(t, err)
		sales := newTally(client, db)
		require.NoError(t, outbox.Subscribe(bus, "tally", func(ctx context.Context, _ outbox.Event[sold]) error { return sales.add(ctx) }, opts))
		publish := func(ctx context.Context) error {
			return store.Transaction(ctx, func(ctx context.Context) error {
				return bus.Publish(ctx, outbox.PublishOptions{ID: "sale-1", Key: "shop"}, sold{})
			})
		}
		return mongostoretest.App{Relays: []mongostoretest.Relay{bus}, Steps: steps{publish}, RunFor: time.Second, Outcome: sales.read}
	}
}

func TestCrashDetectsSubscriberThatIsNotIdempotent(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	output := crashOutput(t, busApp(outbox.SubscribeOptions{}))
	require.Regexp(t, `just after write \d+ \(update counters: sales\).*\n  got 2, want 1`, output)
}

func TestCrashAcceptsTransactionalSubscriber(t *testing.T) {
	t.Parallel()
	mongostoretest.CrashAfterEachWrite(t, busApp(outbox.SubscribeOptions{Transactional: true}))
}

func TestCrashNamesTheWritesOfATransaction(t *testing.T) {
	t.Parallel()
	output := crashOutput(t, func(t testing.TB, client *mongo.Client, db string, _ *mongostoretest.Clock) mongostoretest.App {
		store, err := outbox.New(client, outbox.Config{Database: db})
		require.NoError(t, err)
		items := client.Database(db).Collection("items")
		insert := func(ctx context.Context) error {
			_, err := items.InsertMany(ctx, []bson.M{{"_id": "a"}, {"_id": "b"}})
			return err
		}
		return mongostoretest.App{
			Steps:   steps{func(ctx context.Context) error { return store.Transaction(ctx, insert) }},
			Outcome: func(ctx context.Context) (any, error) { return items.CountDocuments(ctx, bson.D{}) },
		}
	})
	require.Regexp(t, `App.Steps\[0\] failed: .*duplicate key`, output)
	require.Contains(t, output, "in a run in which the process crashed just after write 1 (commitTransaction of insert items: a, b)")
}

// A real process runs neither its error paths nor the code after a write whose reply it never gets.
func TestCrashedProcessRunsNoFurther(t *testing.T) {
	t.Parallel()
	var returns atomic.Int64
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, _ *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(func() { returns.Store(0) })
		write := func(ctx context.Context) error {
			err := newTally(client, db).add(ctx)
			returns.Add(1)
			require.NoError(t, err)
			return nil
		}
		return mongostoretest.App{Steps: steps{write, write}, Outcome: func(context.Context) (any, error) { return returns.Load(), nil }}
	})
}

// A store sends such a write after a slow reply. If it counted, that trial would crash there and skip a real write.
func TestCrashDoesNotCountAWriteThatOnlyWaitsForDurability(t *testing.T) {
	t.Parallel()
	var trials, effects atomic.Int64
	output := crashOutput(t, func(t testing.TB, client *mongo.Client, db string, _ *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(func() { effects.Store(0) })
		isSlow := trials.Add(1) > 2 // only after the trials without a crash
		step := func(ctx context.Context) error {
			if isSlow {
				_, err := client.Database(db).Collection("executions").UpdateOne(ctx, bson.M{"_id": ""}, rawbson.NoChange())
				require.NoError(t, err)
			}
			effects.Add(1)
			return newTally(client, db).add(ctx)
		}
		return mongostoretest.App{Steps: steps{step}, Outcome: func(context.Context) (any, error) { return effects.Load(), nil }}
	})
	require.Contains(t, output, "just before write 1")
	require.Contains(t, output, "got 2, want 1")
}

func TestCrashRejectsUnusableApp(t *testing.T) {
	t.Parallel()
	var runs atomic.Int64
	returning := func(value func() any) func(*mongostoretest.App) {
		return func(app *mongostoretest.App) {
			app.Outcome = func(context.Context) (any, error) { return value(), nil }
		}
	}
	for want, change := range map[string]func(*mongostoretest.App){
		"App.Outcome must not be nil":         func(app *mongostoretest.App) { app.Outcome = nil },
		"App.Between must not be negative":    func(app *mongostoretest.App) { app.Between = -1 },
		"App.RunFor must not be negative":     func(app *mongostoretest.App) { app.RunFor = -1 },
		"App.Steps must not contain nil":      func(app *mongostoretest.App) { app.Steps = steps{nil} },
		"App.Relays must not contain nil":     func(app *mongostoretest.App) { app.Relays = []mongostoretest.Relay{nil} },
		"App.Outcome failed: json":            returning(func() any { return make(chan int) }),
		"same value before the first step":    returning(func() any { return "fine" }),
		"between two runs without a crash":    returning(func() any { return runs.Add(1) }),
		"must write through the given client": func(app *mongostoretest.App) { app.Steps = nil; returning(func() any { return 1 })(app) },
	} {
		require.Contains(t, crashOutput(t, func(_ testing.TB, client *mongo.Client, db string, _ *mongostoretest.Clock) mongostoretest.App {
			sales := newTally(client, db)
			app := mongostoretest.App{Steps: steps{sales.add}, Outcome: sales.read}
			change(&app)
			return app
		}), want)
	}
}
