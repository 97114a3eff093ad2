package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// buryFirstEvent dead-letters the pending event of a run, and returns its ID.
func (s *flowFixture) buryFirstEvent(t *testing.T, id string) string {
	t.Helper()
	stored, err := s.engine.Store().Inspect(t.Context(), id)
	require.NoError(t, err)
	require.NoError(t, s.engine.Store().Bury(t.Context(), stored.Outbox[0], nil))
	return stored.Outbox[0].EntryID()
}

func TestRetryPauseAndInterruptRuns(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "retry", "fail", "ok")
	s.requireRefusal(t, "retry -flow fail", exitProblemFound, "`mongostore resume -flow fail`")
	s.requireNoChange(t, "retry -flow ok", "run ok is not waiting for a retry")
	s.requireChange(t, "retry -flow -cause 503", 1, "1 run in database")
	s.drain(t)
	require.Equal(t, 2, s.describe(t, "retry").Pending[0].Attempts)

	s.requireChange(t, "pause -flow retry", 1)
	s.requireRun(t, "stuck -flow", exitOK, "retrying at 'step charge', 2 attempts in ", ", paused for ")
	s.requireRun(t, "show -flow retry", exitOK, "`mongostore resume -flow retry`")
	s.requireRun(t, "cancel retry", exitDryRun, "run retry is paused")
	s.requireNoChange(t, "retry -flow -all", "skipping 1 paused run")
	s.requireChange(t, "resume retry", 1, "1 run in database")
	require.Zero(t, s.describe(t, "retry").Summary.PausedAt)
	s.isFixed.Store(true)
	s.requireChange(t, "retry -flow retry", 1)
	s.drain(t)
	require.Equal(t, runformat.Waiting, s.describe(t, "retry").Summary.Status)

	_, err := s.order.Start(t.Context(), "hung", "")
	require.NoError(t, err)
	leases, err := s.engine.Store().Claim(t.Context(), mongostore.ClaimOptions{LeaseFor: time.Hour})
	require.NoError(t, err)
	s.requireRun(t, "stats -flow -running", exitOK, "outbox:hung:", "in progress for ")
	s.requireChange(t, "interrupt -flow hung", 1)
	require.ErrorIs(t, s.engine.Store().Complete(t.Context(), leases[0]), mongostore.ErrLeaseLost)

	commit(t, s.openStore(t, mongostore.Config{}), order{Header: mongostore.Header{ID: "fail"}}, mongostore.Changes{})
	s.requireNoChange(t, "resume fail", "execution fail is not paused")
	s.requireChange(t, "resume -flow fail", 1)
}

func TestDiscardAndDeleteStrandNoRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	parent := flow.Register(s.engine, "parent", func(c *flow.Context, in string) (any, error) { return flow.RunChild(c, s.order, "child", in) })
	_, err := parent.Start(t.Context(), "parent", "retry")
	require.NoError(t, err)
	s.drain(t)
	s.requireRun(t, "show -flow parent", exitOK, "why         child child is failing: 503", "mongostore retry -flow child\n")
	s.requireRefusal(t, "delete -flow child", exitProblemFound, "run child is RETRYING", "`mongostore terminate -flow child`")

	s.requireChange(t, "retry -flow child", 1)
	wake := s.buryFirstEvent(t, "child")
	s.requireRefusal(t, "discard -flow "+wake, exitProblemFound, "run child would never continue", "`mongostore resume -flow child`", "`mongostore terminate -flow child`")
	s.requireChange(t, "terminate child", 1)
	s.buryFirstEvent(t, "child")
	s.requireRefusal(t, "discard -flow -all", exitProblemFound, "the parent parent would never get the result")
	s.requireRefusal(t, "delete -flow child", exitProblemFound, "has yet to notify its parent")

	s.requireChange(t, "terminate parent", 1)
	s.requireChange(t, "discard -flow -all", 1)
	s.requireRun(t, "repair -flow -all -yes", exitOK, "of 2 runs\n")
	s.requireChange(t, "delete -flow child parent", 2, "2 runs in database")
	checkpoints, err := s.coll("flow_checkpoints").EstimatedDocumentCount(t.Context())
	require.NoError(t, err)
	require.Zero(t, checkpoints)
}

func TestRepairOfADamagedRunIsSuggestedInItsQueue(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{Prefix: "shop_"}, "mail")
	s.start(t, "ok")
	s.overwrite(t, "shop_flow_mail_executions", "ok", "version", "broken")
	s.requireRun(t, "show ok -prefix shop_ -queue mail", exitProblemFound, "`mongostore repair -prefix shop_ -queue mail ")
	s.requireRun(t, "cancel ok -yes -prefix shop_ -queue mail", exitProblemFound, "`mongostore repair -prefix shop_ -queue mail ")
}

func TestSuggestedCommandTakesAnIDThatLooksLikeTheValueOfAFlag(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newFlowFixture(t, mongostore.Config{}, "")
	s.start(t, "On")
	s.requireRefusal(t, "delete On -flow", exitProblemFound, "`mongostore cancel -flow -- On`")
	s.requireRun(t, "cancel -yes -flow -- On", exitOK)
}
