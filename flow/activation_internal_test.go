package flow

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A fixed limit would override a longer Config.OpTimeout, and a step with a slow write would repeat forever.
func TestOnlyAShutdownEndsTheWriteOfAnOutcome(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		untilStopped, stop := context.WithCancel(t.Context())
		lease, endLease := context.WithCancel(wait.WithLimit(t.Context(), untilStopped))
		defer stop()
		ctx, cancel := (&activation{Engine: new(Engine), ctx: lease}).WriteContext()
		defer cancel()

		endLease()
		time.Sleep(time.Hour)
		require.NoError(t, ctx.Err())

		stop()
		stoppedAt := time.Now()
		<-ctx.Done()
		require.Equal(t, writeTimeoutWhenStopping, time.Since(stoppedAt))
	})
}

// unansweredCommits records the runs of commits whose outcome stays unknown.
type unansweredCommits struct {
	admin.RunLeases
	runs []*run
}

func (u *unansweredCommits) CommitUnderLease(_ context.Context, r mongostore.Execution, _ string, _ bool) error {
	u.runs = append(u.runs, r.(*run))
	return mongostore.ErrUnknownOutcome
}

// After a restart of the count, an earlier release's attempt could otherwise have the recorded number.
func TestRespectedAttemptRestartsAfterACommitThatMayHaveRestartedTheCount(t *testing.T) {
	t.Parallel()
	leases := new(unansweredCommits)
	a := (&Engine{queue: &queue{leases: leases}}).newActivation(t.Context())
	a.event.Attempt = 3
	a.view.run = new(run)
	a.view.run.Tickets = []ticket{{ID: "1", Call: "step", State: runformat.TicketWaiting}}

	var attempts []int
	for i, resetsCrashCount := range []bool{false, true, false} {
		err := a.view.commitUnderLease(func(*run) (bool, bool, error) { return true, resetsCrashCount, nil })
		require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
		attempts = append(attempts, leases.runs[i].TicketsRespected.Attempt)
	}

	require.Equal(t, []int{3, 1, 1}, attempts)
}
