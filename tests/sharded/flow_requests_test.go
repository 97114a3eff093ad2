package sharded_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

type budgetState struct {
	Budget int
	Used   time.Duration // from the start to the cancellation
	Reason string
}

// keepBudget adds each request to its budget until it is cancelled.
func keepBudget(c *flow.Context, state budgetState) (_ int, err error) {
	began := flow.Now(c, "began")
	for err == nil {
		c.SetState(state)
		err = flow.Answer(c, "add", 0, func(n int) int { state.Budget += n; return state.Budget })
	}
	at, reason := c.Cancellation()
	c.SetState(budgetState{state.Budget, at.Sub(began), reason})
	return 0, err
}

// testFlowRequests asks, cancels and reads a run on each shard.
func testFlowRequests(t *testing.T, f *flowFixture) {
	ctx := patientContext(t)
	require.NoError(t, f.Shard(ctx))
	budget := flow.Register(f.Engine, "budget", keepBudget)
	for shard := range 2 {
		id := f.cluster.ValuesOn(f.db.Name(), "flow_executions", shard, 1)[0]
		_, err := budget.Start(ctx, id, budgetState{Budget: 100})
		require.NoError(t, err)
		f.clock.RunFor(t, time.Minute, f.Engine)

		reply, asked := 0, make(chan error, 1)
		f.requireOnlyShard(t, shard, func() {
			go func() { asked <- f.Ask(ctx, id, "add", 20, "key", &reply) }()
			hasPolled := func() bool { return isReadAfterUpdate(f.runCommands()) }
			require.Eventually(t, hasPolled, mongotest.Timeout, 5*time.Millisecond)
		})
		f.clock.RunFor(t, time.Minute, f.Engine)
		require.NoError(t, mongotest.Receive(t, asked))
		require.Equal(t, 120, reply)

		f.requireOnlyShard(t, shard, func() { require.NoError(t, f.CancelWith(ctx, id, "too expensive")) })
		f.clock.Advance(time.Hour)
		f.clock.RunUntilIdle(t, f.Engine)
		f.requireOnlyShard(t, shard, func() {
			var repeated int
			require.NoError(t, f.Ask(ctx, id, "add", 5, "key", &repeated))
			require.Equal(t, reply, repeated)
			var state budgetState
			status, err := f.State(ctx, id, &state)
			require.NoError(t, err)
			require.Equal(t, "CANCELLED", status)
			require.Equal(t, budgetState{120, 2 * time.Minute, "too expensive"}, state)
		})
	}
}

// runCommands returns the recorded commands on the collection of the runs.
func (f *flowFixture) runCommands() (commands []mongotest.Command) {
	for _, c := range f.commands.Commands() {
		if collection, _ := c.Body.Lookup(c.Name).StringValueOK(); collection == "flow_executions" {
			commands = append(commands, c)
		}
	}
	return commands
}

func isReadAfterUpdate(commands []mongotest.Command) bool {
	i := slices.IndexFunc(commands, func(c mongotest.Command) bool { return c.Name == "update" })
	return i >= 0 && commands[len(commands)-1].Name == "find"
}

// requireOnlyShard checks that calls reads and updates runs only on the given shard.
func (f *flowFixture) requireOnlyShard(t *testing.T, shard int, calls func()) {
	t.Helper()
	f.commands.Reset()
	calls()
	commands := f.runCommands()
	require.NotEmpty(t, commands)
	for _, c := range commands {
		require.Equal(t, []string{fmt.Sprint("s", shard)}, f.shardsOf(t, c.Body), "%s", c.Body)
	}
}
