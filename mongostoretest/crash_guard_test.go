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

// TestCrashNeverLetsAGuardedWaitEnd corrects one signal and discards another. Only the third, which stays unread, may hold the last wait.
func TestCrashNeverLetsAGuardedWaitEnd(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs a workflow about 50 times")
	effects := &journal{byKey: map[string]string{}}
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		t.Cleanup(effects.reset)
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		engine, err := flow.New(store, flow.Options{Strict: true})
		require.NoError(t, err)
		s := scene{effects, engine, clock}
		send := func(name, payload string) func(context.Context) error {
			return func(ctx context.Context) error {
				return engine.Signal(ctx, "r", name, json.RawMessage(payload), payload)
			}
		}
		calls := steps{
			startStep(registerGuardedJob(s), 0, flow.StartOptions{}),
			send("paid", `{"Item":1}`), send("piad", `{"Item":"misspelt"}`), send("paid", `{"Item":"book"}`), send("shippd", `7`),
			func(ctx context.Context) error { return engine.DiscardSignals(ctx, "r", "piad") },
			s.cancel,
		}
		outcome := func(ctx context.Context) (any, error) {
			d, err := engine.Describe(ctx, "r")
			require.NoError(t, err)
			require.Contains(t, d.Summary.Outcome, `holds the wait "signal shipped#1", because the signal "shippd" is unread`)
			require.Equal(t, []string{"r book"}, s.sorted())
			return d.UnreadSignals, nil
		}
		return mongostoretest.App{Relays: []mongostoretest.Relay{engine}, Steps: calls, Outcome: outcome, RunFor: time.Second}
	})
}

func registerGuardedJob(s scene) *job {
	return s.register("job", func(c *flow.Context, period int) error {
		c.GuardSignals()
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
