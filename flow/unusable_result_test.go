package flow_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type parcel struct {
	Weight  float64
	Address string
	Err     error
}

const (
	secretAddress = "12 Secret Lane"
	shipIsBlocked = `the call "step ship" has succeeded, but its result cannot be stored`
)

// shipping is a saga with default options, whose carrier returns an unusable result until a test calls fix.
type shipping struct {
	*saga
	parcel parcel
}

func newShipping(f *fixture) *shipping {
	return &shipping{saga: &saga{fixture: f}, parcel: parcel{Weight: math.Inf(1), Address: secretAddress}}
}

func withShipping(t *testing.T, test func(t *testing.T, s *shipping)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) { test(t, newShipping(f)) })
}

func (s *shipping) fix() { s.parcel = parcel{Weight: 2} }

func (s *shipping) send(ctx context.Context) (parcel, error) { return s.parcel, s.serve(ctx, "ship") }

func (s *shipping) ship(opts ...flow.StepOptions) call {
	return func(c *flow.Context) error {
		_, err := flow.Step(c, "ship", s.send, opts...)
		return err
	}
}

// deployShipAction deploys the calls that code returns, given a call of the action "ship".
func (s *shipping) deployShipAction(code func(ship call) call) {
	e := s.newEngine()
	action := flow.RegisterAction(e, "ship", func(ctx context.Context, _ int) (parcel, error) { return s.send(ctx) },
		func(ctx context.Context, _ int, p parcel) error { return s.serve(ctx, fmt.Sprint("recall ", p.Weight)) })
	s.deployOn(e, code(func(c *flow.Context) error {
		_, err := action.Do(c, "ship", 0)
		return err
	}))
}

func (s *shipping) requireShipRequests(want int) {
	s.t.Helper()
	require.Equal(s.t, want, strings.Count(strings.Join(s.requests.all(), ","), "ship"))
}

// requireStaysBlocked checks that a retry of the blocked run executes nothing, and reports the same error.
func (s *shipping) requireStaysBlocked(effects ...string) {
	s.t.Helper()
	s.requireBlocked(shipIsBlocked, effects...)
	before := requireBlockedBy(s.fixture, s.e, "r", shipIsBlocked)
	requests := s.requests.all()
	s.advance(2 * time.Minute)
	after := requireBlockedBy(s.fixture, s.e, "r", before.Error)
	require.Greater(s.t, after.Attempts, before.Attempts)
	require.Equal(s.t, requests, s.requests.all())
}

func (s *shipping) resume() {
	s.t.Helper()
	require.NoError(s.t, s.e.Resume(s.ctx(), "r"))
	s.drain(s.e)
}

func (s *shipping) whilePaused(repair func()) {
	s.t.Helper()
	_, err := s.e.Store().Pause(s.ctx(), "r")
	require.NoError(s.t, err)
	repair()
	_, err = s.e.Store().Resume(s.ctx(), "r")
	require.NoError(s.t, err)
	s.drain(s.e)
}

func (s *shipping) resolveShip() {
	s.t.Helper()
	require.NoError(s.t, s.e.ResolveStep(s.ctx(), "r", "step ship", parcel{Weight: 3}, nil))
}

func TestUnusableResultBlocksTheRunUntilResume(t *testing.T) {
	onAnyServer(t, func(_ *testing.T, f *fixture) {
		s := newShipping(f)
		s.begin(s.ship())
		s.requireBlocked(shipIsBlocked, "ship")

		s.fix()
		s.resume()

		s.requireOutcome("DONE", "ship") // one effect, because the idempotency key is the same
		s.requireShipRequests(2)
	})
}

func TestUnusableResultIsExplainedWithoutItsValue(t *testing.T) {
	t.Parallel()
	for cause, p := range map[string]parcel{
		"+Inf":                  {Weight: math.Inf(1), Address: secretAddress},
		"the limit is 15728640": {Address: secretAddress + strings.Repeat("x", 15<<20)},
		"Err":                   {Err: errors.New(secretAddress)},
	} {
		t.Run(cause, func(t *testing.T) {
			withShipping(t, func(t *testing.T, s *shipping) {
				s.parcel = p
				s.begin(s.charge("a"), s.ship())

				s.requireStaysBlocked("charge a", "ship")
				d := s.describe(s.e, "r")
				difference := causes.ParseDifference(d.Summary.Outcome, "r")
				require.Contains(t, difference.Text, cause)
				require.Regexp(t, "resume the run.*resolve", difference.Remedy)
				require.NotContains(t, d.Summary.Outcome+s.log.String(), secretAddress)
				require.Equal(t, "step ship", d.Pending[1].Name)
				require.NoError(t, s.e.CheckReplay(s.ctx(), "r"), "the block must not keep the fix from being deployed")
			})
		})
	}
}

func TestUnusableResultBlocksEveryKindOfStep(t *testing.T) {
	t.Parallel()
	intercept := func(change func(error) error) func(*shipping) call {
		return func(s *shipping) call {
			s.opts.Interceptor = func(ctx context.Context, _ flow.StepInfo, next func(context.Context) error) error {
				return change(next(ctx))
			}
			return s.ship()
		}
	}
	for name, code := range map[string]func(*shipping) call{
		"MayRepeatAfterCrash": func(s *shipping) call { return s.ship(flow.StepOptions{MayRepeatAfterCrash: true}) },
		"MaxAttempts":         func(s *shipping) call { return s.ship(flow.StepOptions{MaxAttempts: 1}) },
		"Interruptible":       func(s *shipping) call { return s.ship(flow.StepOptions{Interruptible: true}) },
		"hidden error":        intercept(func(error) error { return nil }),
		"replaced error":      intercept(func(error) error { return mongostore.Permanent(errOrderRejected) }),
		"Parallel":            func(s *shipping) call { return inParallel(s.ship(), rejectOrder) },
		"ForEach": func(s *shipping) call {
			return func(c *flow.Context) error {
				return flow.ForEach(c, []int{1}, 1, func(c *flow.Context, _, _ int) error { return s.ship()(c) })
			}
		},
		"Map": func(s *shipping) call {
			return func(c *flow.Context) error {
				_, err := flow.Map(c, "all", []int{1}, 1, func(c *flow.Context, _, _ int) (int, error) { return 0, s.ship()(c) })
				return err
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withShipping(t, func(t *testing.T, s *shipping) {
				s.begin(s.charge("a"), code(s))
				s.requireStaysBlocked("charge a", "ship")
				s.cancel()
				s.requireStaysBlocked("charge a", "ship")

				s.fix()
				s.resume()

				require.Contains(t, s.checkpoints(s.e, "r"), "step ship: result")
				s.requireShipRequests(2)
			})
		})
	}
}

func TestUnusableResultFreesTheSlotOfItsStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		s := newShipping(f)
		s.opts = concurrencyOf(1)
		s.begin(s.ship(inLimit("")))
		s.requireStaysBlocked("ship")
		require.Zero(t, statsOf(f, s.e).Holders)
		s.cancel()

		s.fix()
		s.resume()

		s.requireOutcome("DONE", "ship")
	})
}

func TestUnusableResultOutlastsEverythingButAnOperator(t *testing.T) {
	withShipping(t, func(t *testing.T, s *shipping) {
		s.deploy(s.charge("a"), s.ship())
		_, err := s.w.Start(s.ctx(), "r", 0, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		s.drain(s.e)
		s.fix()
		for _, event := range []func(){
			func() { s.deploy(s.charge("a"), s.ship()) },
			func() { s.signal("other") },
			func() { s.whilePaused(func() {}) },
			func() { s.deploy(s.charge("a"), s.step("renamed")) },
			func() { s.deploy(s.charge("a"), rejectOrder) },
			func() { s.advance(time.Hour) },
			s.cancel,
		} {
			event()
			s.requireStaysBlocked("charge a", "ship")
		}
		s.requireShipRequests(1)

		require.NoError(t, s.e.Terminate(s.ctx(), "r", ""))

		s.requireOutcome("FAILED", "charge a", "ship")
	})
}

func TestUnusableResultIsRecordedWhileAnotherBranchWorks(t *testing.T) {
	withShipping(t, func(t *testing.T, s *shipping) {
		began := make(chan struct{})
		slow := func(c *flow.Context) error {
			return flow.Do(c, "slow", func(ctx context.Context) error {
				close(began)
				assert.Eventually(t, func() bool {
					stored, err := s.e.Store().Inspect(ctx, "r")
					return err == nil && strings.Contains(string(stored.Data), `"must_resolve":true`)
				}, mongotest.Timeout, 10*time.Millisecond)
				return nil
			})
		}
		s.replies.Store("ship", func() error { <-began; return nil })

		s.begin(inParallel(slow, s.ship()))

		s.requireStaysBlocked("ship")
	})
}

func TestUnusableResultIsRecordedDuringAShutdown(t *testing.T) {
	t.Parallel()
	for _, stopTimeout := range []time.Duration{time.Millisecond, mongotest.Timeout} {
		t.Run(stopTimeout.String(), func(t *testing.T) {
			withShipping(t, func(t *testing.T, s *shipping) {
				stopping, shutDown := context.WithCancel(s.ctx())
				defer shutDown()
				s.opts.StopTimeout = stopTimeout
				s.deploy(func(c *flow.Context) error {
					_, err := flow.Step(c, "ship", func(ctx context.Context) (parcel, error) {
						shutDown()
						if stopTimeout == time.Millisecond {
							<-ctx.Done()
						}
						return s.send(ctx)
					})
					return err
				})
				waitForSlowWrites(s.e)
				start(s.fixture, s.w, "r", 0)
				require.NoError(t, s.e.Run(stopping))

				s.deploy(s.ship())

				s.requireStaysBlocked("ship")
			})
		})
	}
}

func TestUnusableResultIsRecordedInAFullRun(t *testing.T) {
	withShipping(t, func(t *testing.T, s *shipping) {
		failed := make(chan struct{}, 40)
		branches := []call{s.ship()}
		for i := range cap(failed) {
			branches = append(branches, func(c *flow.Context) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error { return errors.New(strings.Repeat("x", 4000)) },
					flow.StepOptions{Backoff: func(int) time.Duration { failed <- struct{}{}; return time.Hour }})
			})
		}
		s.replies.Store("ship", func() error {
			for range cap(failed) {
				<-failed
			}
			return nil
		})
		s.deploy(inParallel(branches...))
		start(s.fixture, s.w, "r", 0)
		padding := bson.M{"$set": bson.M{"padding": make([]byte, 16<<20-120<<10)}}
		_, err := s.client.Database(s.db).Collection("flow_executions").UpdateByID(s.ctx(), "r", padding)
		require.NoError(t, err)
		s.drain(s.e)
		s.requireBlocked("does not fit", "ship")

		s.replies.Clear()
		s.deploy(s.ship())
		s.advance(time.Minute)

		s.requireBlocked(shipIsBlocked, "ship")
		s.requireShipRequests(1)
	})
}

func TestUnusableResultIsReplacedByResolveStep(t *testing.T) {
	withShipping(t, func(_ *testing.T, s *shipping) {
		s.begin(s.charge("a"), s.ship())
		s.cancel()

		s.whilePaused(s.resolveShip)

		s.requireOutcome("DONE", "charge a", "ship")
		s.requireShipRequests(1)
	})
}

func TestUnusableResultNeverTurnsIntoAFailureAfterResume(t *testing.T) {
	withShipping(t, func(_ *testing.T, s *shipping) {
		s.begin(s.charge("a"), s.ship())
		s.cancel()
		s.resume()
		s.requireShipRequests(2)
		s.requireStaysBlocked("charge a", "ship")

		s.replies.Store("ship", func() error { return mongostore.Permanent(errors.New("already shipped")) })
		s.resume()
		s.advance(time.Minute)
		s.requireBlocked("already shipped", "charge a", "ship")
		s.requireShipRequests(3)

		s.fix()
		s.loseReplies("ship")
		s.resume()
		s.requireOutcome("RETRYING", "charge a", "ship")
		s.replies.Clear()
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge a", "ship")
	})
}

func TestResumedStepCountsAsAStoredCall(t *testing.T) {
	withShipping(t, func(_ *testing.T, s *shipping) {
		s.begin(s.charge("a"), s.ship())
		s.fix()
		s.deploy(s.charge("a"), func(c *flow.Context) error {
			_, err := flow.Step(c, "ship v2", s.send)
			return err
		})

		s.resume()

		s.requireBlocked(`does not reach the stored call "step ship"`, "charge a", "ship")
		s.requireShipRequests(1)
	})
}

type writerFunc func([]byte) (int, error)

func (w writerFunc) Write(p []byte) (int, error) { return w(p) }

func TestUnusableResultIsResumedDuringARetryOfItsRun(t *testing.T) {
	withShipping(t, func(_ *testing.T, s *shipping) {
		s.begin(s.ship())
		s.fix()
		operator := s.e
		resume := sync.OnceFunc(func() { s.expectNoError(operator.Resume(s.ctx(), "r")) })
		logger := slog.New(slog.NewTextHandler(writerFunc(func(line []byte) (int, error) {
			if strings.Contains(string(line), "a bug blocks the run") { // logged just before the activation's commit
				resume()
			}
			return len(line), nil
		}), nil))
		s.deployOn(s.engineOn(s.client, mongostore.Config{Clock: s.clock, Logger: logger}, flow.Options{}), s.ship())

		s.advance(time.Minute)

		s.requireOutcome("DONE", "ship")
	})
}

func TestUnusableResultIsForgottenByARewind(t *testing.T) {
	withShipping(t, func(t *testing.T, s *shipping) {
		s.begin(s.step("weigh"), s.ship())
		s.fix()

		s.whilePaused(func() { require.NoError(t, s.e.Rewind(s.ctx(), "r", "step weigh")) })

		s.requireOutcome("DONE", "weigh", "ship", "weigh", "ship")
	})
}

func TestUnusableResultOfAnActionKeepsItsUndo(t *testing.T) {
	withShipping(t, func(t *testing.T, s *shipping) {
		s.deployShipAction(func(ship call) call { return inOrder(s.step("weigh"), ship, rejectOrder) })
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.requireStaysBlocked("weigh", "ship")
		s.requireActions("ship open")

		s.whilePaused(func() {
			require.ErrorContains(t, s.e.Rewind(s.ctx(), "r", "step weigh"), "resolve it first")
			s.resolveShip()
			require.NoError(t, s.e.Rewind(s.ctx(), "r", "step ship"))
		})
		s.resume()
		s.requireBlocked("a rewind has dropped the resolved result", "weigh", "ship")
		s.whilePaused(s.resolveShip)

		s.requireOutcome("FAILED", "weigh", "ship", "recall 3")
		s.requireShipRequests(1)
	})
}

// Only an older run can have decided to undo an action that has no outcome.
func TestUnusableResultOfAnActionBlocksTheUndos(t *testing.T) {
	withShipping(t, func(_ *testing.T, s *shipping) {
		s.loseReplies("ship")
		s.deployShipAction(func(ship call) call { return inOrder(s.charge("a"), ship) })
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.replies.Clear()
		patchSnapshot(s.fixture, s.e, "r", func(run map[string]any) {
			run["undoing"] = map[string]any{"valid_in": run["generation"], "steps": []string{"a", "ship"}, "status": "FAILED", "error": "rejected"}
		})
		s.advance(time.Minute)
		s.requireStaysBlocked("charge a", "ship")

		s.fix()
		s.resume()

		s.requireOutcome("FAILED", "charge a", "ship", "recall 2", "refund a")
	})
}

func TestUnusableResultOfATransactionIsRolledBack(t *testing.T) {
	withShipping(t, func(_ *testing.T, s *shipping) {
		account := newTxAccount(s.fixture)
		s.begin(s.charge("a"), func(c *flow.Context) error {
			_, err := flow.Transaction(c, "ship", func(ctx context.Context) (parcel, error) {
				return s.parcel, errors.Join(s.serve(ctx, "ship"), account.add(ctx, 5))
			})
			return err
		})
		s.requireStaysBlocked("charge a", "ship")
		s.requireBlocked("rolled back", "charge a", "ship")
		account.requireBalance(0)

		s.fix()
		s.resume()

		s.requireOutcome("DONE", "charge a", "ship")
		account.requireBalance(5)
	})
}

func TestUnusableResultOfAChildBlocksItUntilADeploy(t *testing.T) {
	withShipping(t, func(t *testing.T, s *shipping) {
		deploy := func(labelBytes int) {
			e := s.newEngine()
			child := flow.Register(e, "label", func(c *flow.Context, _ int) (string, error) {
				return strings.Repeat("x", labelBytes), s.step("print")(c)
			})
			s.deployOn(e, s.charge("a"), func(c *flow.Context) error {
				_, err := flow.RunChild(c, child, "child", 0)
				return err
			})
		}
		deploy(4 << 20)
		start(s.fixture, s.w, "r", 0)
		s.drain(s.e)
		s.requireOutcome("WAITING", "charge a", "print")
		blocked := requireBlockedBy(s.fixture, s.e, "child", `workflow "label" has succeeded, but its result cannot be stored`)
		require.Contains(t, causes.ParseDifference(blocked.Error, "child").Remedy, "deploy")

		deploy(1)
		s.advance(time.Minute)

		s.requireOutcome("DONE", "charge a", "print")
	})
}
