package flow_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// versioned makes the added calls only in runs of at least the current version.
func versioned(current int, added, rest call) call {
	return func(c *flow.Context) error {
		if flow.Version(c, current) == current {
			return inOrder(added, rest)(c)
		}
		return rest(c)
	}
}

func TestVersionKeepsAnAddedStepFromRunsThatHaveBegun(t *testing.T) {
	for name, first := range map[string]call{"checkpoint": new(stepJournal).step("charge"), "pending call": inOrder()} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var checked stepJournal
				order := inOrder(first, waitFor("shipped"))
				f.drain(startCall(f, order))
				e := f.engine(flow.Options{})
				start(f, registerProcedure(e, "job", versioned(1, func(c *flow.Context) error { return checked.do(c, c.RunID()) }, order)), "new", 0)

				for _, id := range []string{"run", "new"} {
					require.NoError(t, e.Signal(f.ctx(), id, "shipped", 1, ""))
					f.drain(e)
					f.requireStatus(e, id, "DONE")
				}
				require.Equal(t, []string{"new"}, checked.all())
			})
		})
	}
}

func TestOlderCodeDoesNotContinueANewerRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		newest := versioned(2, waitFor("approved"), steps.step("charge"))
		e := startCall(f, newest)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "run", "approved", 1, ""))

		for i, older := range []call{inOrder(), steps.step("charge"), versioned(1, inOrder(), steps.step("charge"))} {
			require.NoError(t, e.Resume(f.ctx(), "run"))
			f.drain(deployCall(f, older))
			blocked := requireBlockedBy(f, e, "run", fmt.Sprint("the run has version 2, but this engine's code has version ", i/2))
			require.Equal(t, i+1, blocked.Attempts)
		}
		f.clock.RunFor(t, 30*time.Second, deployCall(f, steps.step("charge")))
		require.Empty(t, steps.all())

		f.clock.RunFor(t, 10*time.Second, e)
		f.requireStatus(e, "run", "DONE")
	})
}

func TestVersionDoesNotLetCancelSkipAStepThatOlderCodeHasBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashed := newFreezingProcess(f)
		start(f, registerProcedure(crashed.Engine, "job", func(c *flow.Context) error { return steps.do(c, "charge", crashed.freeze) }), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))
		e := deployCall(f, versioned(1, inOrder(), steps.order(waitFor("shipped"))))
		require.NoError(t, e.Cancel(f.ctx(), "run"))

		f.drain(e)

		require.Equal(t, []string{"charge", "charge", "refund"}, steps.all())
	})
}

func TestVersionZeroKeepsAReplacedFirstStepAfterACrash(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashed := newFreezingProcess(f)
		charge := func(c *flow.Context) error { return steps.do(c, "charge", crashed.freeze) }
		start(f, registerProcedure(crashed.Engine, "job", versioned(0, inOrder(), charge)), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))

		f.drain(deployCall(f, func(c *flow.Context) error { return steps.do(c, []string{"charge", "pay"}[flow.Version(c, 1)]) }))

		require.Equal(t, []string{"charge", "charge"}, steps.all())
	})
}

func TestNewRunKeepsTheCurrentVersionAfterACrashBeforeItsFirstCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashed, order := newFreezingProcess(f), versioned(1, steps.step("check"), steps.step("charge"))
		start(f, registerProcedure(crashed.Engine, "job", func(*flow.Context) error { crashed.freeze(); return nil }), "run", 0)
		require.True(t, crashed.drainUntilFrozen(1))

		f.drain(deployCall(f, order))

		require.Equal(t, []string{"check", "charge"}, steps.all())
	})
}

func TestCheckReplayNamesWhatADeployWouldBreak(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		retries := func(name string) call {
			return func(c *flow.Context) error {
				return flow.Do(c, name, failTimes(1), flow.StepOptions{Backoff: constantBackoff(time.Hour)})
			}
		}
		waits := func(signal, source, step string) call {
			return inParallel(waitFor(signal), retries(step), func(c *flow.Context) error { selectSignal(c, 0, source); return nil })
		}
		charge, rest := steps.step("charge"), waits("shipped", "a", "notify")
		f.drain(startCall(f, inOrder(charge, rest)))
		decodesCharge := func(c *flow.Context) error {
			_, err := flow.Step(c, "charge", func(context.Context) (int, error) { return 0, nil })
			return err
		}
		for name, test := range map[string]struct {
			fn   call
			want string
		}{
			"unchanged":          {inOrder(charge, rest), ""},
			"step added at end":  {inOrder(charge, rest, steps.step("email")), ""},
			"versioned step":     {versioned(1, steps.step("check"), inOrder(charge, rest)), ""},
			"renamed step":       {inOrder(steps.step("pay"), rest), `"step charge", "step notify"; it stops at "step pay"`},
			"renamed begun step": {inOrder(charge, waits("shipped", "a", "tell")), `does not reach "step notify";`},
			"renamed signal":     {inOrder(charge, waits("sent", "a", "notify")), `does not reach "signal shipped#1";`},
			"renamed source":     {inOrder(charge, waits("shipped", "b", "notify")), missesCall("select decision: signal a")},
			"removed steps":      {func(*flow.Context) error { return errors.New("gone") }, `"step charge", "step notify"; it returns`},
			"changed type":       {inOrder(decodesCharge, rest), "the checkpoint step charge cannot be decoded"},
			"panic":              {func(*flow.Context) error { panic("nil map") }, "panic: nil map"},
			"unknown workflow":   {nil, `workflow "job" is not registered`},
		} {
			e, rec := engineWithRecorder(f, flow.Options{})
			if test.fn != nil {
				registerProcedure(e, "job", test.fn)
			}

			err := e.CheckReplay(f.ctx(), "run")

			if test.want == "" {
				require.NoError(t, err, name)
			} else {
				require.ErrorIs(t, err, mongostore.ErrConflict, name)
				require.ErrorContains(t, err, test.want, name)
			}
			for _, command := range rec.Commands() {
				require.Contains(t, []string{"find", "hello"}, command.Body.Index(0).Key(), name)
			}
		}
		require.Equal(t, []string{"charge"}, steps.all())
	})
}

func TestCheckReplayRejectsBadInputAndEndsWithItsContext(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithCancel(f.ctx())
		e := startCall(f, func(*flow.Context) error { cancel(); <-t.Context().Done(); return nil })

		requireInvalidField(t, e.CheckReplay(ctx, ""), "id")
		require.ErrorIs(t, e.CheckReplay(ctx, "missing"), mongostore.ErrNotFound)
		require.ErrorIs(t, e.CheckReplay(ctx, "run"), context.Canceled)
	})
}

func TestCheckReplayReportsADamagedCheckpoint(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := startCall(f, new(stepJournal).order(waitFor("shipped")))
		f.drain(e)
		checkpoints := f.client.Database(f.db).Collection("flow_checkpoints")
		_, err := checkpoints.UpdateMany(f.ctx(), bson.M{"_id.run": "run"}, bson.M{"$set": bson.M{"kind": "unknown"}})
		require.NoError(t, err)

		require.ErrorIs(t, e.CheckReplay(f.ctx(), "run"), mongostore.ErrDamaged)
	})
}
