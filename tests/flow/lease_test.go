package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestLostLeaseEndsTheStepsContextButKeepsItsResult(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for a renewal")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(e *flow.Engine, charge func(context.Context) (string, error)) *flow.Workflow[int, string] {
			return flow.Register(e, "w", func(c *flow.Context, _ int) (string, error) {
				receipt, err := flow.Step(c, "charge", charge)
				return receipt, errors.Join(err, steps.do(c, "ship"))
			})
		}
		stoppedClock := mongostoretest.NewClock(f.clock.Now())
		old := f.engineOn(f.client, mongostore.Config{Clock: stoppedClock}, flow.Options{LeaseFor: 12 * time.Second})
		e := f.engine(flow.Options{})
		run := start(f, deploy(e, func(context.Context) (string, error) { return "charged twice", nil }), "r", 0)
		deploy(old, func(ctx context.Context) (string, error) {
			f.clock.Advance(time.Minute)
			leases, err := e.Store().Claim(f.ctx(), mongostore.ClaimOptions{})
			assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
			assert.Len(t, leases, 1)
			awaitClosed(f, ctx.Done())
			assert.ErrorIs(t, context.Cause(ctx), mongostore.ErrLeaseLost)
			return "late receipt", nil
		})

		f.drain(old)
		require.Equal(t, []string{"step charge: result"}, f.checkpoints(e, "r"))
		require.Empty(t, steps.all())
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, "late receipt", result(f, run))
	})
}

func TestFormerLeaseHolderUsesTheFirstResultAndCannotCommit(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var seen stepJournal
		old, current := newFreezingProcess(f), f.engine(flow.Options{})
		start(f, registerProcedure(old.Engine, "w", func(c *flow.Context) error {
			got, _ := flow.Step(c, "draw", func(context.Context) (string, error) { old.freeze(); return "old", nil })
			seen.add(got)
			return errors.New("the former holder has committed")
		}), "r", 0)
		require.True(t, old.drainUntilFrozen(1))
		registerProcedure(current, "w", func(c *flow.Context) error {
			_, err := flow.Step(c, "draw", func(context.Context) (string, error) { return "new", nil })
			old.thaw() // while the run still has the version that the former holder loaded
			return err
		})

		f.drain(current)

		require.Equal(t, []string{"new"}, seen.all())
		f.requireStatus(current, "r", "DONE")
	})
}

// outlastLeases advances the clock by eight leases, each time after a renewal, and lets rival look for work. It
// returns false if ctx ends first.
func outlastLeases(ctx context.Context, f *fixture, rival *flow.Engine, id string, lease time.Duration) bool {
	for range 10 {
		now := f.clock.Advance(lease * 8 / 10)
		_, err := rival.Drain(f.ctx())
		assert.NoError(f.t, err) //nolint:testifylint // not in the test's goroutine
		for isRenewed := false; !isRenewed; time.Sleep(lease / 20) {
			stored, err := rival.Store().Inspect(ctx, id)
			if err != nil {
				return false
			}
			isRenewed = stored.LeasedUntil.Sub(now) > lease*9/10
		}
	}
	return true
}

func TestStepThatOutlastsEightLeasesIsBegunOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		// Renewals run in real time, so a slow machine loses a short lease and needs a longer one.
		for lease, wasRenewed := 200*time.Millisecond, false; !wasRenewed; lease *= 2 {
			require.Less(t, lease, time.Minute, "no lease was renewed")
			var begun atomic.Int32
			id, e, rival := lease.String(), f.engine(flow.Options{LeaseFor: lease}), f.engine(flow.Options{})
			slow := func(c *flow.Context, _ int) (bool, error) {
				return flow.Step(c, "slow", func(ctx context.Context) (bool, error) {
					return begun.Add(1) == 1 && outlastLeases(ctx, f, rival, id, lease), nil
				})
			}
			flow.Register(rival, "w", slow)
			run := start(f, flow.Register(e, "w", slow), id, 0)
			f.drain(e)
			f.clock.RunUntilIdle(t, rival)

			wasRenewed = result(f, run)
			require.EqualValues(t, 1, begun.Load())
		}
	})
}

func TestLostReplyOfACheckpointDoesNotRepeatItsStep(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var replies atomic.Int32
		e, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "insert flow_checkpoints" && replies.Add(1) <= 2 { // the driver retries once
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(steps.do(c, "charge", cancelAndAge(f, e, "r")), steps.do(c, "ship"))
		}), "r", 0)
		mongotest.DrainDespiteCut(t, e.Drain)

		require.Equal(t, 2, proxy.Replies().Cut)
		require.Equal(t, []string{"charge"}, steps.all())
		// Only an activation that recognizes the checkpoint as its own may cancel the next step.
		require.Equal(t, []string{"step charge: result", "step ship: cancelled"}, f.checkpoints(e, "r"))
	})
}

func TestLostReplyOfABatchOfCheckpointsRepeatsNoStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var batches atomic.Int32
		e, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "insert flow_checkpoints" && m.Reply.Lookup("n").AsInt64() > 1 && batches.Add(1) <= 2 {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		var calls sync.Map
		wide := registerProcedure(e, "wide", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, 40), 40, func(c *flow.Context, i, _ int) error {
				got, err := flow.Step(c, fmt.Sprint(i), func(ctx context.Context) (int, error) {
					_, isRepeated := calls.Swap(flow.IdempotencyKey(ctx), true)
					assert.False(t, isRepeated)
					return i, nil
				})
				assert.Equal(t, i, got)
				return err
			})
		})
		for round := 0; proxy.Replies().Cut == 0; round++ {
			require.Less(t, round, 20, "no insert had two checkpoints")
			id := fmt.Sprint(round)
			start(f, wide, id, 0)
			f.clock.RunUntilIdle(t, e)

			f.requireStatus(e, id, "DONE")
			require.Len(t, f.checkpoints(e, id), 40)
		}
	})
}
