package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSlowReaderDoesNotEndInTheMiddleOfAnAttempt(t *testing.T) {
	for _, how := range []string{"resume", "rerun"} {
		t.Run(how, func(t *testing.T) {
			mongotest.SkipIfShort(t, "stores more than a page of chunks")
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, gate := streamingEngine(f, flow.Options{}), newStepGate(f)
				var again atomic.Bool
				w := registerProcedure(e, "w", func(c *flow.Context) error {
					for i := 0; i < 200 && (!again.Load() || how != "rerun"); i++ { // one page, as 10 s of tokens would be
						_ = say(c, fmt.Sprint(i), "x")
					}
					return flow.Do(c, "last", func(ctx context.Context) error {
						if !again.Load() {
							return errors.Join(emitAll(ctx, "failed"), mongostore.Permanent(errors.New("declined")))
						}
						err := emitAll(ctx, "half")
						gate.pass()
						return errors.Join(err, emitAll(ctx, "rest"))
					})
				})
				start(f, w, "r", 0)
				f.drain(e)
				r := follow(f, f.engine(flow.Options{}), "r", 0)
				r.take(1)
				again.Store(true)
				if how == "resume" {
					require.NoError(t, e.Resume(f.ctx(), "r"))
				} else {
					_, err := w.Start(f.ctx(), "r", 0, flow.StartOptions{Rerun: true})
					require.NoError(t, err)
				}
				f.run(e)
				pollUntil(f, "half is stored", func() bool {
					items := textsOf(f, f.describe(e, "r").Items)
					return len(items) > 0 && items[len(items)-1] == "half"
				})
				for text := ""; text != "half"; {
					text = r.take(1)[0]
				}
				gate.open()
				require.Equal(t, []string{"rest"}, r.rest())
			})
		})
	}
}

func TestItemsOfAnAttemptThatLosesToAFinalErrorAreDiscarded(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		p := freezeAfterEmitting(f, []string{"a"}, func(context.Context) error { return mongostore.Permanent(errors.New("declined")) })
		e := f.engine(flow.Options{})
		registerOneStep(e, func(ctx context.Context) error { err := emitAll(ctx, "x"); p.thaw(); return err })
		f.drain(e)
		f.requireStatus(e, "r", "FAILED")
		require.Empty(t, keptOfFinished(f, "r"))
	})
}

func TestItemsAreDiscardedAlthoughAnInterceptorRejectsAnAttempt(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, c := range map[string]struct {
		maxAttempts, resumes int
		want                 []string
	}{"between resumes": {1, 2, []string{"s: 3"}}, "last retry": {2, 0, nil}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				calls := 0
				e := f.engine(flow.Options{Interceptor: func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
					if calls++; calls == 2 {
						return errors.New("the circuit is open")
					}
					return next(ctx)
				}})
				start(f, registerOneStep(e, func(ctx context.Context) error {
					if err := emitAll(ctx, fmt.Sprint(calls)); calls > 1 {
						return err
					}
					return errors.New("down")
				}, flow.StepOptions{MaxAttempts: c.maxAttempts}), "r", 0)
				f.clock.RunFor(t, time.Minute, e)
				for range c.resumes {
					require.NoError(t, e.Resume(f.ctx(), "r"))
					f.drain(e)
				}
				require.Equal(t, c.want, keptOfFinished(f, "r"))
			})
		})
	}
}

func TestAttemptIsDiscardedOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, calls := f.engine(flow.Options{}), 0
		start(f, registerOneStep(e, func(ctx context.Context) error {
			switch calls++; calls {
			case 1:
				return errors.Join(emitAll(ctx, "a"), mongostore.Permanent(errors.New("declined")))
			case 2, 3, 4:
				return errors.New("down")
			}
			return nil
		}), "r", 0)
		f.drain(e)
		require.NoError(t, e.Resume(f.ctx(), "r"))
		f.clock.RunFor(t, time.Minute, e)
		require.Equal(t, []string{"a", "discard 1"}, follow(f, e, "r", 0).rest())
	})
}

func TestDelayedChunkOfAFormerHolderIsNotKept(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var p *freezingProcess
		var once sync.Once
		p = newFreezingProcessOn(f, clientWithCommandHook(f, "insert flow_checkpoints", func() { once.Do(p.freeze) }), 1)
		start(f, registerOneStep(p.Engine, func(ctx context.Context) error {
			return errors.Join(emitAll(ctx, "stale"), errors.New("down"))
		}), "r", 0)
		require.True(t, p.drainUntilFrozen(1))
		e := f.engine(flow.Options{})
		registerOneStep(e, func(context.Context) error { return nil })
		f.drain(e)
		f.requireStatus(e, "r", "DONE")
		p.thaw()
		require.Empty(t, keptOfFinished(f, "r"))
	})
}

func TestShortOutageDoesNotRepeatAStep(t *testing.T) {
	for _, mode := range []string{"first item", "first item of the activation"} {
		t.Run(mode, func(t *testing.T) {
			mongotest.SkipIfShort(t, "waits for a timeout")
			onAnyServer(t, func(t *testing.T, f *fixture) {
				proxy := mongotest.NewProxy(t, f.server.Addr(t))
				cfg := mongostore.Config{Clock: f.clock, OpTimeout: time.Second}
				e := f.engineOn(mongotest.Connect(t, proxy.URI(), mongotest.Through(proxy)), cfg, flow.Options{})
				var until, calls atomic.Int64
				proxy.OnRequest(func(*mongotest.Message) mongotest.Action {
					if time.Now().UnixNano() < until.Load() {
						return mongotest.Cut
					}
					return mongotest.Pass
				})
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					if mode == "first item of the activation" {
						_ = errors.Join(say(c, "before", "a"), flow.Sleep(c, "nap", time.Second))
					}
					return flow.Do(c, "s", func(ctx context.Context) error {
						if calls.Add(1) == 1 {
							until.Store(time.Now().Add(3 * time.Second).UnixNano())
						}
						return emitAll(ctx, "charged")
					})
				}), "r", 0)
				other := f.engine(flow.Options{})
				pollUntil(f, "the run is done", func() bool {
					_, _ = e.Drain(f.ctx())
					f.clock.Advance(10 * time.Second)
					return f.describe(other, "r").Summary.Status == "DONE"
				})
				require.EqualValues(t, 1, calls.Load())
			})
		})
	}
}

func TestTransactionThatSignalsItsRunCanFillTheBuffer(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for a timeout")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, calls := f.engineOn(f.client, mongostore.Config{Clock: f.clock, OpTimeout: 2 * time.Second}, flow.Options{}), 0
		start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return flow.Transaction(c, "s", func(ctx context.Context) (int, error) {
				if err := e.Signal(ctx, "r", "note", nil, ""); err != nil {
					return 0, err // conflicts with the stream's creation do not count, because their number depends on the server's speed
				}
				if calls++; calls > 4 {
					return 0, mongostore.Permanent(errors.New("four attempts have made no progress"))
				}
				big := strings.Repeat("x", 600<<10)
				return 0, emitAll(ctx, big, big, "end")
			})
		}), "r", 0)
		f.clock.RunFor(t, 2*time.Minute, e)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestReadersKeepTheStoredAttemptsOfConcurrentSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		engine := func() *flow.Engine { return f.engineOn(f.client, mongostore.Config{}, flow.Options{}) }
		e, other := engine(), engine()
		var calls atomic.Int64
		w := flow.Register(e, "w", func(c *flow.Context, _ int) ([]string, error) {
			return flow.Map(c, "m", make([]int, 24), 6, func(c *flow.Context, i, _ int) (string, error) {
				opts := flow.StepOptions{MayRepeatAfterCrash: i%2 == 0, Interruptible: i%3 == 0, Backoff: func(int) time.Duration { return 0 }}
				return flow.Step(c, fmt.Sprint(i), func(ctx context.Context) (string, error) {
					n := calls.Add(1)
					text := fmt.Sprint(n, strings.Repeat("x", int(n%5)*40_000))
					if err := emitAll(ctx, text, "b", "c"); err != nil || n%3 == 0 {
						return "", errors.Join(err, errors.New("down"))
					}
					return fmt.Sprint(i, ": ", text, " b c"), nil
				}, opts)
			})
		})
		var wg sync.WaitGroup
		for i := range 4 {
			id := fmt.Sprint("r", i)
			h := start(f, w, id, 0)
			for _, reader := range []*flow.Engine{e, other, other} {
				wg.Go(func() {
					var items []flow.Item
					for item, err := range reader.Stream(f.ctx(), id, 0) {
						f.expectNoError(err)
						items = append(items, item)
						assert.EqualValues(t, len(items), item.Position)
					}
					want, err := h.Result(f.ctx())
					f.expectNoError(err)
					assert.ElementsMatch(t, want, keptTexts(f, items))
				})
			}
		}
		f.run(e)
		wg.Wait()
	})
}
