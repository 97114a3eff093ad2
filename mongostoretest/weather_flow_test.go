package mongostoretest_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// A retry that repeated a write whose outcome is known could lose the reply to the following write each time.
func TestWorkflowsEndAlthoughEverySecondReplyIsLost(t *testing.T) {
	t.Parallel()
	type effect = func(context.Context) error
	type workflow = func(*flow.Context, int) (int, error)
	threeSteps := func(opts flow.StepOptions) func(*flow.Engine, effect) workflow {
		return func(_ *flow.Engine, do effect) workflow {
			return func(c *flow.Context, _ int) (_ int, err error) {
				for i := 0; i < 3 && err == nil; i++ {
					err = flow.Do(c, fmt.Sprint(i), do, opts)
				}
				return 0, err
			}
		}
	}
	// Each workflow has three effects.
	for name, define := range map[string]func(*flow.Engine, effect) workflow{
		"Steps":          threeSteps(flow.StepOptions{}),
		"PipelinedSteps": threeSteps(flow.StepOptions{MayRepeatAfterCrash: true}),
		"LimitedSteps":   threeSteps(flow.StepOptions{Ticket: flow.Ticket{Limit: "one"}}),
		"Stream": func(e *flow.Engine, do effect) workflow {
			return threeSteps(flow.StepOptions{})(e, func(ctx context.Context) error {
				if err := flow.Emit(ctx, "item"); err != nil {
					return err
				}
				return do(ctx)
			})
		},
		"Actions": func(e *flow.Engine, do effect) workflow {
			action := flow.RegisterAction(e, "action", func(ctx context.Context, _ int) (int, error) { return 0, do(ctx) },
				func(ctx context.Context, _, _ int) error { return do(ctx) })
			return func(c *flow.Context, _ int) (_ int, err error) {
				for i := 0; i < 3 && err == nil; i++ {
					_, err = action.Do(c, fmt.Sprint(i), i)
				}
				return 0, err
			}
		},
		"Children": func(e *flow.Engine, do effect) workflow {
			child := flow.Register(e, "child", func(c *flow.Context, _ int) (int, error) { return 0, flow.Do(c, "step", do) })
			return func(c *flow.Context, _ int) (_ int, err error) {
				for i := 0; i < 3 && err == nil; i++ {
					_, err = flow.RunChild(c, child, fmt.Sprint("child-", i), 0)
				}
				return 0, err
			}
		},
		"Periods": func(_ *flow.Engine, do effect) workflow {
			return func(c *flow.Context, period int) (int, error) {
				if err := flow.Do(c, "step", do); err != nil || period == 2 {
					return 0, err
				}
				return 0, flow.ContinueAsNew(period + 1)
			}
		},
	} {
		for _, firstLoss := range []string{"Start", "Claim"} {
			t.Run(name+"/From"+firstLoss, func(t *testing.T) {
				t.Parallel()
				if name != "Steps" || firstLoss != "Start" {
					mongotest.SkipIfShort(t, "sends many commands")
				}
				_, db := mongostoretest.Database(t)
				weather := mongostoretest.BadWeather(t)
				opts := flow.Options{KeepPeriods: 1}
				if name == "LimitedSteps" {
					opts.Limits = map[string]flow.Limit{"one": {Total: flow.Quota{Concurrency: 1}}}
				}
				e := storetest.NewEngine(t, storetest.New(t, weather.Client(), mongostore.Config{Database: db}), opts)
				var effects atomic.Int64
				w := flow.Register(e, "w", define(e, func(context.Context) error { effects.Add(1); return nil }))
				ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
				defer cancel()
				require.NoError(t, e.Setup(ctx))
				if firstLoss == "Start" {
					weather.LoseEvery(2)
				}
				run, err := w.Start(ctx, "run", 0)
				require.NoError(t, err)
				if firstLoss == "Claim" {
					weather.LoseEvery(2)
				}

				mongotest.RunInBackground(t, e.Run)
				_, err = run.Result(ctx)

				require.NoError(t, err)
				require.EqualValues(t, 3, effects.Load())
				if opts.Limits == nil { // the writes of a limit depend on the timing
					require.Less(t, weather.DroppedReplies(), 60, "one checkpoint that is retried until its time is up loses that many")
				}
			})
		}
	}
}

func TestRunIsErasedAlthoughEverySecondReplyIsLost(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "is a variant of a lost reply")
	for name, remove := range map[string]func(*flow.Engine, context.Context, string) error{
		"Erase": (*flow.Engine).Erase, "Delete": (*flow.Engine).Delete,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			client, db := mongostoretest.Database(t)
			weather := mongostoretest.BadWeather(t)
			e := storetest.NewEngine(t, storetest.New(t, weather.Client(), mongostore.Config{Database: db}), flow.Options{})
			w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
				return 0, flow.Do(c, "step", func(context.Context) error { return nil })
			})
			_, err := w.Start(t.Context(), "run", 0)
			require.NoError(t, err)
			_, err = e.Drain(t.Context())
			require.NoError(t, err)
			weather.LoseEvery(2)

			require.NoError(t, remove(e, t.Context(), "run"))

			left, err := client.Database(db).Collection("flow_checkpoints").CountDocuments(t.Context(), bson.D{})
			require.NoError(t, err)
			require.Zero(t, left)
		})
	}
}
