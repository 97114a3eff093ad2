package mongostoretest_test

import (
	"context"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// till is an engine whose only workflow is a balance that each sale reduces. The fault field selects a
// deliberate bug.
type till struct {
	fault string
	tills *mongo.Collection
}

type tillState struct {
	Balance int      `json:"balance"`
	Seen    []string `json:"seen"`
}

var tillFilter = bson.D{{Key: "_id", Value: "till"}}

func (e till) open(ctx context.Context) error {
	fresh := bson.D{{Key: "$setOnInsert", Value: tillState{Balance: 100, Seen: []string{}}}}
	_, err := e.tills.UpdateOne(ctx, tillFilter, fresh, options.UpdateOne().SetUpsert(true))
	return err
}

func (e till) read(ctx context.Context) (state tillState, err error) {
	return state, e.tills.FindOne(ctx, tillFilter).Decode(&state)
}

var prices = map[string]int{"bread": -10, "wine": -25}

func (e till) sell(ctx context.Context, item string) error {
	unseen := append(slices.Clone(tillFilter), bson.E{Key: "seen", Value: bson.D{{Key: "$ne", Value: item}}})
	markSeen := bson.E{Key: "$push", Value: bson.D{{Key: "seen", Value: item}}}
	debit := bson.E{Key: "$inc", Value: bson.D{{Key: "balance", Value: prices[item]}}}
	update := func(filter bson.D, change ...bson.E) (bool, error) {
		res, err := e.tills.UpdateOne(ctx, filter, bson.D(change))
		return err == nil && res.ModifiedCount == 1, err
	}
	switch e.fault {
	case "no deduplication":
		_, err := update(tillFilter, markSeen, debit)
		return err
	case "non-atomic deduplication":
		first, err := update(unseen, markSeen)
		if first {
			_, err = update(tillFilter, debit)
		}
		return err
	case "unconditional retry":
		_, err := update(unseen, markSeen, debit)
		if mongo.IsNetworkError(err) {
			_, err = update(tillFilter, markSeen, debit)
		}
		return err
	case "check then act":
		state, err := e.read(ctx)
		if err != nil || slices.Contains(state.Seen, item) {
			return err
		}
		_, err = update(tillFilter, markSeen, debit)
		return err
	case "lost update by a slow worker":
		if item == "wine" {
			time.Sleep(500 * time.Millisecond)
		}
		fallthrough
	case "lost update":
		state, err := e.read(ctx)
		if err != nil || slices.Contains(state.Seen, item) {
			return err
		}
		_, err = update(tillFilter, bson.E{Key: "$set", Value: tillState{state.Balance + prices[item], append(state.Seen, item)}})
		return err
	default:
		_, err := update(unseen, markSeen, debit)
		return err
	}
}

const envFault = "MONGOSTORETEST_FAULT"

func TestTillToleratesFaults(t *testing.T) {
	if os.Getenv(envFault) != "" { // this process runs no other test
		mongostoretest.SetWriteBarrierTimeout(10 * time.Second)
	}
	mongostoretest.TestEngine(t, func(_ testing.TB, client *mongo.Client, db string) mongostoretest.Engine {
		engine := till{os.Getenv(envFault), client.Database(db).Collection("tills")}
		return mongostoretest.Engine{
			Start:   engine.open,
			Signals: []string{"bread", "wine"},
			Signal:  engine.sell,
			Read:    func(ctx context.Context) (any, error) { return engine.read(ctx) },
		}
	})
}

// The workflow is an order whose payment cancels its timer.
func TestOrderToleratesFaults(t *testing.T) {
	mongostoretest.TestEngine(t, func(t testing.TB, client *mongo.Client, db string) mongostoretest.Engine {
		store, err := mongostore.New(client, mongostore.Config{Database: db})
		require.NoError(t, err)
		commit := func(ctx context.Context, event, status string, timer mongostore.TimerOp) error {
			var order Order
			opts := mongostore.UpdateOptions{Create: true, EventID: event}
			_, err := store.Update(ctx, "order-1", &order, opts, func(ch *mongostore.Changes) error {
				order.Status, ch.Timers = status, []mongostore.TimerOp{timer}
				return nil
			})
			return err
		}
		engine := mongostoretest.Engine{
			Start: func(ctx context.Context) error {
				return commit(ctx, "placed", "PAYING", mongostore.TimerOp{Path: "Pay.Late", FireAt: time.Unix(4e9, 0)})
			},
			Signals: []string{"paid"},
			Signal: func(ctx context.Context, name string) error {
				return commit(ctx, name, "PAID", mongostore.TimerOp{Path: "Pay.Late", Cancel: true})
			},
			Read:  func(ctx context.Context) (any, error) { return mongostoretest.State(ctx, store, "order-1") },
			Timer: newIdempotentHandlers(store).Timer,
			Store: store,
		}
		if os.Getenv(envFault) == "timer ignores status" {
			engine.Timer = func(ctx context.Context, t mongostore.Timer) error {
				return commit(ctx, "late", "LATE", mongostore.TimerOp{Path: t.Path, Cancel: true})
			}
		}
		return engine
	})
}

func TestEngineDetectsInjectedBugs(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for fault, want := range map[string]struct{ subtest, message, diff string }{
		"no deduplication":         {"DeliveredTwice", "bread was delivered twice", "balance: got 80, want 90"},
		"non-atomic deduplication": {"KilledWorkers", "a worker was killed after write 1 of bread", "balance: got 100, want 90"},
		"unconditional retry":      {"LostReplies", "the reply to write 1 of bread was lost", "balance: got 80, want 90"},
		"check then act":           {"SameAtOnce", "two workers received bread concurrently", "balance: got 80, want 90"},
		"lost update":              {"OthersAtOnce", "two workers received bread and wine concurrently", ", want 65"},
		"timer ignores status":     {"CancelledTimers", "paid cancelled the timer Pay.Late while a worker was delivering it", "status: got LATE, want PAID"},

		"lost update by a slow worker": {"OthersAtOnce", "two workers received bread and wine concurrently", ", want 65"},
	} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			cmd := exec.Command(os.Args[0], "-test.run", "ToleratesFaults$/^"+want.subtest+"$")
			cmd.Env = append(os.Environ(), envFault+"="+fault)
			out, err := cmd.CombinedOutput()
			var failed *exec.ExitError
			require.ErrorAs(t, err, &failed, "%s", out)
			require.Contains(t, string(out), want.message)
			require.Contains(t, string(out), want.diff)
		})
	}
}
