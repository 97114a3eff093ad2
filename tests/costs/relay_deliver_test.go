package costs_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// runSteps runs workflows with the given numbers of steps on one worker, in argument order. Each step takes
// stepTime, and acks its event in the commit that emits the next. runSteps returns the delivered events and
// the number of update commands on executions.
func runSteps(t *testing.T, stepTime time.Duration, workflows ...int) (delivered []mongostore.OutboxEntry, updates int) {
	t.Helper()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	var clock mongostoretest.Clock
	var sent mongotest.Commands
	store := newRecordedStore(t, server, database,
		mongostore.Config{Clock: &clock, SeqBlock: 1000, RelayKinds: mongostore.KindOutbox}, &sent)
	all := 0
	for i, n := range workflows {
		all += n
		o := newOrder(string(rune('a' + i)))
		o.Total = n
		_, err := store.Commit(t.Context(), o, mongostore.Changes{Emits: []mongostore.Emit{{Event: "begin"}}})
		require.NoError(t, err)
		clock.Advance(time.Millisecond)
	}
	step := func(ctx context.Context, e mongostore.OutboxEntry) error {
		delivered = append(delivered, e)
		clock.Advance(stepTime)
		var o order
		if err := store.Load(ctx, e.ExecutionID, &o); err != nil {
			return err
		}
		ch := mongostore.Changes{Acks: []mongostore.Entry{e}}
		if o.Total--; o.Total > 0 {
			ch.Emits = []mongostore.Emit{{Event: o.Total}}
		}
		_, err := store.Commit(ctx, &o, ch)
		return err
	}
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: step}, mongostore.RelayConfig{Workers: 1, PollEvery: time.Hour})
	require.NoError(t, err)
	sent.Reset()
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	require.Eventually(t, func() bool {
		st, err := store.Stats(t.Context())
		return err == nil && st.Pending == 0
	}, time.Minute, 5*time.Millisecond)
	stop()
	require.NoError(t, <-ended)
	require.Len(t, delivered, all)
	for _, c := range sent.Commands() {
		if c.Name == "update" && c.Body.Lookup("update").StringValue() == "executions" {
			updates++
		}
	}
	return delivered, updates
}

func TestWorkflowContinuesUnderOneLease(t *testing.T) {
	t.Parallel()
	delivered, updates := runSteps(t, time.Millisecond, 5)
	for i, e := range delivered {
		require.EqualValues(t, i+1, e.Seq)
		require.Equal(t, delivered[0].Token, e.Token)
		require.Equal(t, 1, e.Attempt)
	}
	require.Equal(t, 1+5+1, updates, "expected one claim, five commits and one completion")
}

func TestWorkflowYieldsAfterMaxContinuations(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	delivered, _ := runSteps(t, time.Millisecond, 30, 1)
	const stepsPerLease = 21 // the first step and 20 continuations
	for i, e := range delivered {
		require.Equal(t, i == stepsPerLease, e.ExecutionID == "b", "delivery %d", i)
	}
	require.Equal(t, delivered[0].Token, delivered[stepsPerLease-1].Token)
	require.NotEqual(t, delivered[0].Token, delivered[stepsPerLease+1].Token)
}

func TestSlowWorkflowYieldsAfterOneSecond(t *testing.T) {
	t.Parallel()
	delivered, _ := runSteps(t, 300*time.Millisecond, 10, 1)
	index := slices.IndexFunc(delivered, func(e mongostore.OutboxEntry) bool { return e.ExecutionID == "b" })
	require.Equal(t, 4, index, "the other workflow should run after one second")
}
