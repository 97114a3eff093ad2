package mongostoretest_test

import (
	"context"
	"encoding/json"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// TestCrashNeverLetsAHeldWaitEnd corrects one signal and discards another. Only the third, which stays unread, may hold the last wait.
func TestCrashNeverLetsAHeldWaitEnd(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs a workflow about 50 times")
	effects := &journal{byKey: map[string]string{}}
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(effects.reset)
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		engine, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		s := scene{effects, engine, clock}
		send := func(name, payload string) func(context.Context) error {
			return func(ctx context.Context) error {
				return engine.Signal(ctx, "r", name, json.RawMessage(payload), payload)
			}
		}
		discard := func(name string) func(context.Context) error {
			return func(ctx context.Context) error { return engine.DiscardSignals(ctx, "r", name) }
		}
		calls := steps{
			startStep(registerSignalledJob(s), 0, flow.StartOptions{}),
			send("paid", `{"Item":1}`), send("piad", `{"Item":"misspelt"}`),
			discard("paid"), send("paid", `{"Item":"book"}`), // in this order, because a repeated discard would drop the corrected signal
			send("shippd", `7`), discard("piad"),
			s.cancel,
		}
		outcome := func(ctx context.Context) (any, error) {
			d, err := engine.Describe(ctx, "r")
			require.NoError(t, err)
			require.Contains(t, d.Summary.Outcome, `holds the wait "signal shipped#1", because the signal "shippd" is unexpected`)
			require.Equal(t, []string{"r book"}, s.sorted())
			return d.UnreadSignals, nil
		}
		const between = 100 * time.Millisecond // shorter than the backoff of a blocked run, whose attempts would add many writes
		return mongostoretest.App{Relays: []mongostoretest.Relay{engine}, Steps: calls, Outcome: outcome, Between: between, RunFor: time.Second}
	})
}

func registerSignalledJob(s scene) *job {
	return s.register("job", func(c *flow.Context, period int) error {
		if period == 1 {
			_, err := flow.WaitForSignal[int](c, "shipped", 0)
			return s.undoIfCancelled(c, err)
		}
		paid, err := flow.WaitForSignal[booking](c, "paid", 0)
		if err = errors.Join(err, s.record(c, paid.Item)); err != nil {
			return err
		}
		return flow.ContinueAsNew(1)
	})
}
