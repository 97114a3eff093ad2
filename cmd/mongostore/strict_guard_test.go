package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

func TestHeldWaitsAreOneLineWithARemedy(t *testing.T) {
	t.Parallel()
	const difference = `workflow "order" holds the wait "signal stop *#*", because the signal "go" is unread`
	const remedy = "discard-signals"
	s := newStrictFixture(t)
	s.block(t, func(c *flow.Context, _ *flow.Workflow[int, int], _ int, isWrong bool) {
		if isWrong {
			c.GuardSignals()
		}
		_, _ = flow.Select(c, "any", 0, flow.OnSignal[int]("go"))
		_, _ = flow.WaitForSignal[int](c, "stop "+c.RunID(), -1)
	}, "alice", "bob", "order-17")

	problems := s.doctorProblems(t)
	require.Len(t, problems, 1)
	requireLine(t, problems[0], "3 runs are blocked", difference, remedy)
	counts := s.requireRun(t, "stuck -flow -causes -json", exitOK).jsonLines(t)
	require.Len(t, counts, 1)
	require.EqualValues(t, 3, counts[0]["count"])
	require.Contains(t, counts[0]["remedy"], remedy)
	retry := s.run(t, "retry", "-flow", "-cause", counts[0]["cause"].(string))
	require.Contains(t, retry.out+retry.err, "3 runs")

	groups, _ := s.startMonitor(t).listItems(blockedRunsPage, "causes")
	require.Len(t, groups, 1)
	requireLine(t, groups[0], "3 "+difference, remedy)
}
