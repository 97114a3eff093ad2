package main

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestPauseHoldsARestoredRunBackFromTheOthers(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newRestoredShop(t)
	s.requireRun(t, "after-restore -pause -yes", exitOK)
	require.Contains(t, s.run(t, "doctor", "-flow").out, "docs/backups.md#restoring-a-backup")
	s.requireRun(t, "pause -flow late -yes", exitOK, "1 of 1 run")
	s.requireRun(t, "pause -flow late -yes", exitOK, "already paused")
	s.requireRun(t, "after-restore -resume -yes", exitOK, "2 of 2 runs")
	s.catchUp(t)

	require.Equal(t, []string{"late", "on-hold"}, s.listedIDs(t, "-flow -paused"))
	require.Empty(t, s.bank.keysOf("refund late"))
}

// The runbook's remedy for a family that had succeeded, and whose timeout has passed since the backup.
func TestTerminatingARestoredFamilyUndoesNothing(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newBankShop(t)
	s.setUp(t)
	item := flow.Register(s.orders, "item", func(c *flow.Context, _ int) (int, error) {
		if _, err := s.charge.Do(c, "charge", c.RunID()); err != nil {
			return 0, err
		}
		return flow.WaitForSignal[int](c, "shipped", 0)
	})
	parent := flow.Register(s.orders, "parent", func(c *flow.Context, _ int) (int, error) {
		child, err := flow.StartChild(c, item, "p/item", 0)
		if err != nil {
			return 0, err
		}
		return child.Wait(c)
	})
	_, err := parent.Start(t.Context(), "p", 0, flow.StartOptions{Timeout: time.Hour})
	require.NoError(t, err)
	s.runFor(t, 0)
	s.requireRun(t, "after-restore -pause -yes", exitOK, "expired: deadline")

	s.requireRun(t, "terminate p -yes", exitOK)
	s.requireRun(t, "after-restore -resume", exitDryRun, "p/item  (cancelled)")
	s.requireRun(t, "terminate p/item -yes", exitOK)
	s.requireRun(t, "after-restore -resume -yes", exitOK)
	s.catchUp(t)

	s.bank.onlyKeyOf(t, "charge p/item")
	require.Empty(t, s.bank.keysOf("refund p/item"))
}
