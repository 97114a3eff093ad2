package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestRetryDiscardsTheItemsOfTheFailedAttempt(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		attempts := map[string]int{}
		register := func(e *flow.Engine) *flow.Workflow[string, int] {
			return flow.Register(e, "w", func(c *flow.Context, script string) (int, error) {
				return 0, flow.Do(c, "s", func(ctx context.Context) error {
					attempts[script]++
					text := script[attempts[script]-1 : attempts[script]]
					if text != "-" {
						f.expectNoError(flow.Emit(ctx, text))
					}
					if text == "p" {
						panic("bug")
					}
					if attempts[script] < len(script) {
						return errors.New("down")
					}
					return nil
				})
			})
		}
		e := f.engine(flow.Options{Workers: 1})
		want := map[string][]string{
			"ab": {"a", "discard 1", "b"}, "a-": {"a", "discard 1"}, "a-c": {"a", "discard 1", "c"}, "-b": {"b"}, "pb": {"p", "discard 1", "b"},
		}
		w := register(e)
		for script := range want {
			start(f, w, script, script)
		}
		f.clock.RunFor(t, time.Minute, e)

		for script, texts := range want {
			require.Equal(t, texts, follow(f, e, script, 0).rest(), script)
		}
	})
}

func TestFinalErrorKeepsItsItemsUntilResume(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, attempts := f.engine(flow.Options{}), 0
		start(f, registerOneStep(e, func(ctx context.Context) error {
			if attempts++; attempts == 3 {
				return nil
			}
			return errors.Join(emitAll(ctx, fmt.Sprint(attempts)), mongostore.Permanent(errors.New("declined")))
		}), "r", 0)
		for _, want := range [][]string{{"s: 1"}, {"s: 2"}} {
			f.drain(e)
			require.Equal(t, want, keptOfFinished(f, "r"))
			require.NoError(t, e.Resume(f.ctx(), "r"))
		}
		f.drain(e)
		require.Empty(t, keptOfFinished(f, "r"))
	})
}

func TestCancelledStepKeepsItsItems(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerOneStep(e, func(ctx context.Context) error { return errors.Join(emitAll(ctx, "a"), errors.New("down")) }), "r", 0)
		f.drain(e)
		require.NoError(t, e.Cancel(f.ctx(), "r"))
		f.drain(e)

		f.requireStatus(e, "r", "CANCELLED")
		require.Equal(t, []string{"s: a"}, keptOfFinished(f, "r"))
	})
}

// freezeAfterEmitting starts the run "r" in a process whose step emits the texts, loses its lease, and after a thaw calls then.
func freezeAfterEmitting(f *fixture, texts []string, then func(context.Context) error) *freezingProcess {
	p := newFreezingProcess(f)
	*internalsOf(p.Engine).StreamDelay = time.Millisecond
	start(f, registerOneStep(p.Engine, func(ctx context.Context) error {
		f.expectNoError(emitAll(ctx, texts...))
		p.freeze()
		return then(ctx)
	}), "r", 0)
	require.True(f.t, p.drainUntilFrozen(1))
	pollUntil(f, "the items are stored", func() bool { return len(f.describe(p.Engine, "r").Items) == len(texts) })
	return p
}

func TestFormerLeaseHolderCannotEmitAfterTheNewOne(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, before := range map[string][]string{"goes on emitting": {"a"}, "begins emitting": nil} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				p := freezeAfterEmitting(f, before, func(ctx context.Context) error { _ = emitAll(ctx, "stale"); return nil })
				e, gate := streamingEngine(f, flow.Options{}), newStepGate(f)
				registerOneStep(e, func(ctx context.Context) error {
					err := emitAll(ctx, "b")
					gate.pass()
					return errors.Join(err, emitAll(ctx, "c"))
				})
				f.run(e)
				r := follow(f, e, "r", 0)
				r.take(2*len(before) + 1)

				p.thaw()
				require.Empty(t, f.checkpoints(e, "r"), "a step whose items are not stored has no result")
				gate.open()

				require.Equal(t, []string{"c"}, r.rest())
				require.Equal(t, []string{"s: b c"}, keptTexts(f, r.items))
			})
		})
	}
}

func TestNewLeaseHolderContinuesAfterALateChunk(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := freezeAfterEmitting(f, []string{"a"}, func(ctx context.Context) error {
			return errors.Join(emitAll(ctx, "late"), errors.New("down"))
		})
		var once sync.Once
		client := clientWithCommandHook(f, "insert flow_checkpoints", func() { once.Do(p.thaw) })
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		registerOneStep(e, func(ctx context.Context) error { return emitAll(ctx, "b") })
		f.drain(e)

		require.Equal(t, []string{"a", "late", "discard 1", "b"}, follow(f, e, "r", 0).rest())
	})
}

func TestItemsAreThoseOfTheAttemptWhoseResultWins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		winner, loser, want []string
		loserFails          bool
	}{
		"both emit":         {winner: []string{"a", "b"}, loser: []string{"x"}, want: []string{"s: a b"}},
		"winner is silent":  {loser: []string{"x"}},
		"loser is silent":   {winner: []string{"a"}, want: []string{"s: a"}},
		"loser is retrying": {winner: []string{"a"}, loser: []string{"x"}, want: []string{"s: a"}, loserFails: true},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				p := freezeAfterEmitting(f, c.winner, func(context.Context) error { return nil })
				e := f.engine(flow.Options{})
				registerOneStep(e, func(ctx context.Context) error {
					if err := emitAll(ctx, c.loser...); c.loserFails {
						return errors.Join(err, errors.New("down"))
					}
					p.thaw()
					return nil
				})
				f.drain(e)
				p.thaw()
				f.clock.RunFor(t, time.Second, e)

				require.Equal(t, c.want, keptOfFinished(f, "r"))
			})
		})
	}
}

func TestRetryAfterACrashThatEmitsNothingDiscardsTheItems(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		freezeAfterEmitting(f, []string{"a"}, func(context.Context) error { return nil })
		e := f.engine(flow.Options{})
		registerOneStep(e, func(context.Context) error { return nil })
		f.drain(e)

		require.Equal(t, []string{"a", "discard 1"}, follow(f, e, "r", 0).rest())
	})
}

func TestItemsOfAStepThatIsNeverRepeatedAreDiscarded(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		freezeAfterEmitting(f, []string{"a"}, func(context.Context) error { return nil })
		e := f.engine(flow.Options{})
		registerProcedure(e, "w", func(c *flow.Context) error { return say(c, "renamed", "b") })
		f.drain(e)

		require.Equal(t, []string{"renamed: b"}, keptOfFinished(f, "r"))
	})
}

func TestStepWhoseItemsCannotBeStoredHasNoResult(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e := f.engine(flow.Options{})
		require.NoError(t, e.Setup(f.ctx()))
		setValidator := func(validator bson.M) {
			command := bson.D{{Key: "collMod", Value: "flow_checkpoints"}, {Key: "validator", Value: validator}}
			require.NoError(t, f.client.Database(f.db).RunCommand(f.ctx(), command).Err())
		}
		setValidator(bson.M{"items": bson.M{"$exists": false}})
		attempts := 0
		start(f, registerOneStep(e, func(ctx context.Context) error {
			attempts++
			_ = emitAll(ctx, fmt.Sprint(attempts))
			return nil
		}, flow.StepOptions{MaxAttempts: 1}), "r", 0)
		f.drain(e)
		require.Empty(t, f.checkpoints(e, "r"))

		setValidator(bson.M{})
		f.clock.RunFor(t, time.Minute, e)

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []string{fmt.Sprint("s: ", attempts)}, keptOfFinished(f, "r"))
	})
}

func TestTransactionEmitsOutsideItself(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, attempts := f.engine(flow.Options{}), 0
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return flow.Transaction(c, "s", func(ctx context.Context) (int, error) {
				attempts++
				if err := emitAll(ctx, fmt.Sprint(attempts)); err != nil || attempts > 1 {
					return 0, err
				}
				return 0, errors.New("abort")
			})
		}), "r", 0)
		f.clock.RunFor(t, time.Second, e)

		require.Equal(t, []string{"1", "discard 1", "2"}, follow(f, e, "r", 0).rest())
	})
}

func TestTransactionThatSignalsItsOwnRunCanEmit(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for half of OpTimeout")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, OpTimeout: 4 * time.Second}, flow.Options{})
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return flow.Transaction(c, "s", func(ctx context.Context) (int, error) {
				return 0, errors.Join(e.Signal(ctx, "r", "note", nil, ""), emitAll(ctx, "a"))
			})
		}), "r", 0)
		f.clock.RunFor(t, time.Minute, e)

		require.Equal(t, []string{"s: a"}, keptOfFinished(f, "r"))
	})
}

func TestInterruptedStepStoresItsLastItems(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "s", func(ctx context.Context) error {
				if f.expectNoError(emitAll(ctx, "a")); c.RunID() == "cancelled" {
					f.expectNoError(e.Cancel(f.ctx(), c.RunID()))
				} else {
					f.expectNoError(e.Terminate(f.ctx(), c.RunID(), ""))
				}
				<-ctx.Done()
				return errors.Join(emitAll(ctx, "bye"), ctx.Err())
			}, flow.StepOptions{Interruptible: true})
		})
		for _, id := range []string{"cancelled", "terminated"} {
			start(f, w, id, 0)
			f.drain(e)
			require.Equal(t, []string{"s: a bye"}, keptOfFinished(f, id), id)
		}
	})
}
