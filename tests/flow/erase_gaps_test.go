package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// This file tests Erase on families that have a gap, and what other calls do after an interrupted Erase.

func TestEraseRefusesWhileADeletedChildHasLeftARun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, other := f.engine(flow.Options{}), f.engine(flow.Options{Queue: "other"})
		startThreeGenerations(f, e, func(c *flow.Context) error { return new(stepJournal).do(c, "work") })
		leaf := registerProcedure(other, "leaf", func(*flow.Context) error { return nil })
		start(f, registerProcedure(other, "namesake", func(c *flow.Context) error {
			_, err := flow.RunChild(c, leaf, "unrelated", 0)
			return err
		}), "child", 0)
		f.drain(e)
		f.drain(other)
		require.NoError(t, e.Delete(f.ctx(), "child"))

		requireEraseRefused(f, mongostore.ErrConflict, `run "grandchild" may descend from "r" through the deleted run "child"`)
		require.NoError(t, e.Erase(f.ctx(), "child"))
		require.NoError(t, e.Erase(f.ctx(), "r"))
		require.Empty(t, dumpDatabase(f).ofRuns().search("grandchild"))
		f.requireStatus(other, "unrelated", "DONE")
	})
}

// interruptErase lets Erase detach the checkpoints of a family, but not delete them.
func interruptErase(f *fixture, id string) {
	e, proxy := engineBehindProxy(f, flow.Options{})
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Command == "delete" {
			return mongotest.Reject(unauthorizedCode)
		}
		return mongotest.Pass
	})
	require.Error(f.t, e.Erase(f.ctx(), id))
}

func TestRewindDoesNotRepeatAPartlyErasedChild(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startThreeGenerations(f, e, func(c *flow.Context) error { return new(stepJournal).do(c, "work") })
		f.drain(e)
		interruptErase(f, "grandchild")

		_, err := e.Store().Pause(f.ctx(), "r")
		require.NoError(t, err)
		require.ErrorContains(t, e.Rewind(f.ctx(), "r", "start child"), "effects are unknown")
	})
}

func TestPartlyErasedRunLeavesNothingAfterARerunOrAPurge(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for _, next := range []string{"rerun", "purge"} {
		t.Run(next, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{})
				w := flow.Register(e, "w", func(c *flow.Context, text string) (string, error) {
					return flow.Step(c, "say", func(ctx context.Context) (string, error) { return text, flow.Emit(ctx, text) })
				})
				start(f, w, "r", erasedCustomer)
				f.drain(e)
				interruptErase(f, "r")

				if next == "rerun" {
					_, err := w.Start(f.ctx(), "r", "other", flow.StartOptions{Rerun: true})
					require.NoError(t, err)
					f.drain(e)
					require.Len(t, f.describe(e, "r").Items, 1)
				} else {
					_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Now().Add(time.Hour)})
					require.NoError(t, err)
				}
				require.Empty(t, dumpDatabase(f).search(erasedCustomer))
			})
		})
	}
}
