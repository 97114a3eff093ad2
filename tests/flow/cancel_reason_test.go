package flow_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

type cancelCause struct {
	At     time.Time
	Reason string
}

// publishCancellation makes the call, which must be cancelled, and then sets the results of Cancellation as the state.
func publishCancellation(t *testing.T, cancelled call) intFunc {
	return func(c *flow.Context, _ int) (int, error) {
		at, reason := c.Cancellation()
		assert.Zero(t, cancelCause{at, reason})
		err := cancelled(c)
		at, reason = c.Cancellation()
		c.SetState(cancelCause{at, reason})
		return 0, errors.Join(err, flow.Sleep(c, "replay", time.Minute))
	}
}

func (r *askedRun) requireCancellation(id string, at time.Time, reason string) {
	r.t.Helper()
	var got cancelCause
	_, err := r.caller.State(r.ctx(), id, &got)
	require.NoError(r.t, err)
	require.Equal(r.t, cancelCause{at.UTC(), reason}, got)
}

func TestRunAndChildGetTheFirstCancellation(t *testing.T) {
	t.Parallel()
	for name, reason := range map[string]string{"CancelWith": "moved <away>", "timeout": ""} {
		t.Run(name, func(t *testing.T) {
			withAskedRun(t, func(t *testing.T, r *askedRun) {
				var child intWorkflow
				parent := func(c *flow.Context) error { return awaitsChild(child, "child")(c) }
				r.start(publishCancellation(t, parent), flow.StartOptions{Timeout: time.Hour})
				child = flow.Register(r.e, "child", publishCancellation(t, waitFor("never")))
				want := r.clock.Now().Add(time.Hour)
				if r.clock.RunFor(t, time.Minute, r.e); reason != "" {
					want = r.clock.Now()
					require.NoError(t, r.caller.CancelWith(r.ctx(), "r", reason))
				}
				r.clock.Advance(24 * time.Hour)
				r.drain(r.e)
				require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "second"))
				r.clock.RunFor(t, time.Hour, r.e)

				r.requireCancellation("r", want, reason)
				r.requireCancellation("child", want, reason)
				require.NoError(t, r.e.CheckReplay(r.ctx(), "r"))
			})
		})
	}
}

func TestContinueAsNewKeepsOnlyAnUndeliveredCancellation(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(func(c *flow.Context, generation int) (int, error) {
			if generation > 0 {
				_, _ = publishCancellation(t, waitFor("never"))(c, 0)
			}
			return 0, flow.ContinueAsNew(generation + 1)
		})
		for _, reason := range []string{"\xff", "\x00", strings.Repeat("x", 1025)} {
			requireInvalidField(t, r.caller.CancelWith(r.ctx(), "r", reason), "reason")
		}
		for _, reason := range []string{"first", "second"} {
			at := r.clock.Now()
			require.NoError(t, r.caller.CancelWith(r.ctx(), "r", reason))
			r.clock.RunFor(t, time.Hour, r.e)
			r.requireCancellation("r", at, reason)
		}
	})
}

func TestCancellationWithoutAStoredTimeIsTheSameOnEveryReplay(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(publishCancellation(t, waitFor("never")))
		patchSnapshot(r.fixture, r.e, "r", func(run map[string]any) {
			run["cancel"], run["cancelled"] = true, map[string]any{"at": "2020-01-01T00:00:00Z", "reason": "outdated", "valid_in": bson.ObjectID{1}}
		})
		at := r.clock.Now()
		r.clock.RunFor(t, time.Hour, r.e)
		r.requireCancellation("r", at, "")
	})
}

func TestNowIsStoredAndNeverCancelled(t *testing.T) {
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		var before, after time.Time
		r.start(func(c *flow.Context, _ int) (int, error) { return 0, waitFor("go")(c) })
		r.drain(r.e)
		r.deploy(func(c *flow.Context, _ int) (int, error) {
			before = flow.Now(c, "before")
			err := errors.Join(waitFor("go")(c), flow.Sleep(c, "hour", time.Hour))
			after = flow.Now(c, "after")
			return 0, err
		})
		require.NoError(t, r.e.CheckReplay(r.ctx(), "r"))
		began := r.clock.Now().UTC()
		r.clock.Advance(time.Microsecond)
		require.NoError(t, r.e.Cancel(r.ctx(), "r"))
		r.clock.RunFor(t, 2*time.Hour, r.e)

		require.Equal(t, []time.Time{began, began.Add(time.Hour)}, []time.Time{before, after})
		require.Equal(t, []string{"now before: result", "signal go#1: cancelled"}, r.checkpoints(r.e, "r")[:2])
	})
}

func TestDeadlinePrecedesALaterCancel(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		r.start(publishCancellation(t, waitFor("never")), flow.StartOptions{Timeout: time.Hour})
		deadline := r.clock.Now().Add(time.Hour)
		r.clock.Advance(24 * time.Hour)
		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "late"))
		r.drain(r.e)
		r.requireCancellation("r", deadline, "late")
	})
}

func TestDeadlineThatAChildReportsFirstStaysTheCause(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		fastClock, deadline := new(mongostoretest.Clock), r.clock.Now().Add(time.Hour)
		fast := r.engineOn(r.client, mongostore.Config{Clock: fastClock}, flow.Options{Queue: "fast"})
		child := registerProcedure(fast, "child", waitFor("never"))
		r.start(publishCancellation(t, awaitsChild(child, "child")), flow.StartOptions{Timeout: time.Hour})
		r.drain(r.e)
		fastClock.RunFor(t, time.Hour, fast)
		_, err := r.e.Store().RetryNow(r.ctx(), "r")
		require.NoError(t, err)
		r.drain(r.e)
		r.requireCancellation("r", deadline, "")

		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "second"))
		r.drain(r.e)
		r.requireCancellation("r", deadline, "")
	})
}

func TestChildThatCompensatesDoesNotInheritTheCancellation(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withAskedRun(t, func(t *testing.T, r *askedRun) {
		var child intWorkflow
		r.start(func(c *flow.Context, _ int) (int, error) {
			return 0, errors.Join(waitFor("never")(c), startsChild(child, "child")(c), flow.Sleep(c, "hour", time.Hour))
		})
		child = flow.Register(r.e, "child", publishCancellation(t, waitFor("never")))
		parentEnd := r.clock.Now().Add(time.Hour)
		require.NoError(t, r.caller.CancelWith(r.ctx(), "r", "moved"))
		r.clock.RunFor(t, 2*time.Hour, r.e)
		r.requireCancellation("child", parentEnd, "")
	})
}
