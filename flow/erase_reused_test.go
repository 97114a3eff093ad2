package flow_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// withReusedChildID leaves "r" and "grandchild". Another run has the ID of the deleted "child", and has the child "unrelated".
func withReusedChildID(t *testing.T, continuesAsNew bool, test func(t *testing.T, f *fixture, e *flow.Engine)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		startThreeGenerations(f, e, new(stepJournal).step("work"))
		f.drain(e)
		require.NoError(t, e.Delete(f.ctx(), "child"))
		leaf := registerShortJob(e)
		start(f, flow.Register(e, "namesake", func(c *flow.Context, period int) (int, error) {
			if period > 0 {
				return 0, nil
			}
			_, err := flow.RunChild(c, leaf, "unrelated", 0)
			if err == nil && continuesAsNew {
				err = flow.ContinueAsNew(1)
			}
			return 0, err
		}), "child", 0)
		f.drain(e)
		test(t, f, e)
	})
}

func TestEraseRefusesIfAnotherRunHasTheIDOfADeletedChild(t *testing.T) {
	withReusedChildID(t, false, func(t *testing.T, f *fixture, e *flow.Engine) {
		requireEraseRefused(f, mongostore.ErrConflict, `run "grandchild" may descend from "r" through the deleted run "child"`)
		require.NotContains(t, e.Erase(f.ctx(), "r").Error(), "unrelated")

		require.NoError(t, e.Erase(f.ctx(), "grandchild"))
		require.NoError(t, e.Erase(f.ctx(), "r"))

		requireRunDeleted(f, e, "r")
		f.requireStatus(e, "child", "DONE")
		f.requireStatus(e, "unrelated", "DONE")
	})
}

func TestEraseNamesEveryRunWhoseAncestryIsUnknown(t *testing.T) {
	withReusedChildID(t, true, func(t *testing.T, f *fixture, e *flow.Engine) {
		requireEraseRefused(f, mongostore.ErrConflict, `run "grandchild" may descend from "r"`)
		requireEraseRefused(f, mongostore.ErrConflict, `run "unrelated" may descend from "r"`)

		require.NoError(t, e.Erase(f.ctx(), "grandchild"))
		requireEraseRefused(f, mongostore.ErrConflict, `Otherwise erase each child of "r", and then delete "r"`)
		require.NoError(t, e.Delete(f.ctx(), "r"))

		f.requireStatus(e, "unrelated", "DONE")
	})
}

func TestEraseLeavesTheChildrenOfADeletedRunWithTheSameID(t *testing.T) {
	withReusedChildID(t, false, func(t *testing.T, f *fixture, e *flow.Engine) {
		err := e.Erase(f.ctx(), "child")

		require.ErrorIs(t, err, mongostore.ErrConflict)
		require.ErrorContains(t, err, `run "grandchild" is the child of a deleted run that had the ID "child"`)
		require.NoError(t, e.Erase(f.ctx(), "unrelated"))
		require.NoError(t, e.Delete(f.ctx(), "child"))
		f.requireStatus(e, "grandchild", "DONE")
	})
}
