package flow_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// An earlier release executes a step without its slot. After that release has crashed, Cancel must not skip the step.

// dueCharge is a due run "r" whose step "charge" waits for a slot. Its other branch calls a step "other".
type dueCharge struct {
	f     *fixture
	e     *flow.Engine
	steps stepJournal
}

func newDueCharge(f *fixture) *dueCharge {
	d := &dueCharge{f: f, e: f.engine(concurrencyOf(1))}
	setConcurrency(f, d.e, -1)
	start(f, d.register(d.e), "r", 0)
	f.drain(d.e)
	require.NoError(f.t, d.e.Signal(f.ctx(), "r", "go", nil, ""))
	return d
}

func (d *dueCharge) register(e *flow.Engine, duringOther ...func()) *flow.Workflow[int, int] {
	return registerProcedure(e, "w", func(c *flow.Context) error {
		return flow.Parallel(c, func(c *flow.Context) error { return d.steps.doLimited(c, "charge") }, func(c *flow.Context) error {
			if err := errors.Join(awaitBareSignal(c, "go"), d.steps.do(c, "other", duringOther...)); err != nil {
				return err
			}
			return awaitBareSignal(c, "never")
		})
	})
}

// crashEarlierRelease claims the run, and lets the lease expire without a commit. It returns the wake event.
func (d *dueCharge) crashEarlierRelease() mongostore.OutboxEntry {
	leases, err := d.e.Store().Claim(d.f.ctx(), mongostore.ClaimOptions{})
	require.NoError(d.f.t, err)
	require.Len(d.f.t, leases, 1)
	d.f.clock.Advance(time.Hour)
	event := leases[0].Outbox[0]
	event.Token = ""
	return event
}

func (d *dueCharge) requireCancelKeepsTheCharge() {
	require.NoError(d.f.t, d.e.Cancel(d.f.ctx(), "r"))
	d.f.clock.RunFor(d.f.t, time.Hour, d.e)
	setConcurrency(d.f, d.e, 1)
	d.f.drain(d.e)
	require.Contains(d.f.t, d.steps.all(), "r charge")
	d.f.requireStatus(d.e, "r", "CANCELLED")
}

func TestLimitCancelDoesNotSkipAWaitingStepThatAnEarlierReleaseMayHaveBegun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		d := newDueCharge(f)

		d.crashEarlierRelease()

		d.requireCancelKeepsTheCharge()
	})
}

// A requeue restarts the count of attempts, so the next attempt's number hides the crash. An ordinary store stands for
// that of an earlier release, because neither marks the event.
func TestLimitCancelDoesNotSkipAWaitingStepAfterARequeue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, ordinaryStore := range []string{"does nothing", "buries", "requeues"} {
		t.Run("an ordinary store "+ordinaryStore, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				d := newDueCharge(f)
				if ordinaryStore == "does nothing" {
					p := newFreezingProcessWith(f, f.client, concurrencyOf(1))
					d.register(p.Engine, p.freeze)
					require.True(t, p.drainUntilFrozen(1))
				}
				event := d.crashEarlierRelease()
				storeThat := func(action string) *mongostore.Store {
					if action != ordinaryStore {
						return d.e.Store()
					}
					store, err := mongostore.New(f.client, mongostore.Config{Database: f.db, Prefix: "flow_", Clock: f.clock})
					require.NoError(t, err)
					t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
					return store
				}

				require.NoError(t, storeThat("buries").Bury(f.ctx(), event, errors.New("crashes")))
				requeued, err := storeThat("requeues").Requeue(f.ctx(), event)
				require.NoError(t, err)
				require.Equal(t, 1, requeued)

				d.requireCancelKeepsTheCharge()
			})
		})
	}
}

// If the shutdown released the delivery without counting it, the earlier release's attempt would have the recorded number.
func TestLimitCancelDoesNotSkipAWaitingStepAfterAShutdownDuringTheFirstCommit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		d, opts := newDueCharge(f), concurrencyOf(1)
		opts.StopTimeout = time.Millisecond
		stopped, proxy := engineBehindProxy(f, opts)
		d.register(stopped)
		stopping, shutDown := context.WithCancel(f.ctx())
		defer shutDown()
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			switch isCommit := strings.Contains(string(m.Request), "tickets_respected"); {
			case isCommit && stopping.Err() == nil:
				shutDown()
				return mongotest.Hold(t.Context().Done())
			case stopping.Err() != nil && (isCommit || m.Command == "find"): // the commit's outcome stays unknown
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		require.NoError(t, stopped.Run(stopping))
		proxy.OnReply(nil)
		require.Empty(t, d.steps.all())
		f.clock.Advance(time.Hour) // in case the shutdown had no time to end the lease

		d.crashEarlierRelease()

		d.requireCancelKeepsTheCharge()
	})
}
