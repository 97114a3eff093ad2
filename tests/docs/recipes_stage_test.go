package docs_test

import (
	"context"
	"errors"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/outbox"
)

// alertStage creates work for the recipe "alert" to find, in the store, the outbox and the workflow queue.
type alertStage struct {
	*recipeDatabase
	order, unknown *flow.Workflow[string, string]
}

type alertEvent struct{}

func (alertEvent) EventType() string { return "order.placed.v1" }

var errStagedFailure = errors.New("refused")

const stagedBackoff = 24 * time.Hour // keeps failing work from also being overdue

func newAlertStage(db *recipeDatabase) alertStage {
	db.t.Helper()
	require.NoError(db.t, errors.Join(db.store.Setup(db.t.Context()), db.events.Setup(db.t.Context())))
	order := flow.Register(db.engine, "order", func(c *flow.Context, _ string) (string, error) {
		switch c.RunID() {
		case "failed":
			return "", errors.New("declined")
		case "retrying", "attempting":
			return "", flow.Do(c, "charge", func(context.Context) error { return mongostore.RetryAfter(stagedBackoff, errStagedFailure) })
		}
		return flow.WaitForSignal[string](c, "shipped", 0)
	})
	return alertStage{db, order, flow.Register[string, string](db.engine, "unknown", nil)}
}

// startRuns starts runs, whose IDs select their behaviour, and executes all that are due.
func (s alertStage) startRuns(ids ...string) {
	s.t.Helper()
	for _, id := range ids {
		_, err := s.order.Start(s.t.Context(), id, "")
		require.NoError(s.t, err)
	}
	_, err := s.engine.Drain(s.t.Context())
	require.NoError(s.t, err)
}

// stageDueWork stores an execution with an event, an outbox delivery and a run.
func (s alertStage) stageDueWork(id string) {
	s.t.Helper()
	ctx := s.t.Context()
	execution := &struct{ mongostore.Header }{mongostore.Header{ID: id}}
	_, err := s.store.Commit(ctx, execution, mongostore.Changes{Emits: []mongostore.Emit{{Event: "placed"}}})
	require.NoError(s.t, err)
	require.NoError(s.t, s.events.Transaction(ctx, func(ctx context.Context) error {
		return s.events.Append(ctx, outbox.Message{ID: id, Type: alertEvent{}.EventType(), Payload: alertEvent{}, Handlers: []string{"mailer"}})
	}))
	_, err = s.order.Start(ctx, id, "")
	require.NoError(s.t, err)
}

// claimDueWork claims the only due execution and the only due delivery.
func (s alertStage) claimDueWork() (*mongostore.Lease, *outbox.Delivery) {
	s.t.Helper()
	leases, err := s.store.Claim(s.t.Context(), mongostore.ClaimOptions{})
	require.NoError(s.t, err)
	require.Len(s.t, leases, 1)
	deliveries, err := s.events.Claim(s.t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
	require.NoError(s.t, err)
	require.Len(s.t, deliveries, 1)
	return leases[0], deliveries[0]
}

func (s alertStage) stageBlockedRun() {
	s.t.Helper()
	_, err := s.unknown.Start(s.t.Context(), "blocked", "")
	require.NoError(s.t, err)
	s.startRuns()
}

func (s alertStage) stageFailingAndPausedWork() {
	s.t.Helper()
	ctx := s.t.Context()
	s.stageDueWork("failing")
	lease, delivery := s.claimDueWork()
	require.NoError(s.t, s.store.Retry(ctx, lease, stagedBackoff, errStagedFailure))
	require.NoError(s.t, s.events.Retry(ctx, delivery, stagedBackoff, errStagedFailure))
	s.startRuns("retrying", "attempting", "paused")
	_, err := s.store.Commit(ctx, &struct{ mongostore.Header }{mongostore.Header{ID: "paused"}}, mongostore.Changes{})
	require.NoError(s.t, err)
	for _, store := range []*mongostore.Store{s.store, s.engine.Store()} {
		_, err := store.Pause(ctx, "paused")
		require.NoError(s.t, err)
	}
}

func (s alertStage) stageDeadLetters() {
	s.t.Helper()
	ctx := s.t.Context()
	s.stageDueWork("dead")
	lease, delivery := s.claimDueWork()
	require.NoError(s.t, s.store.Bury(ctx, lease.Outbox[0], errStagedFailure))
	require.NoError(s.t, s.events.Bury(ctx, delivery, errStagedFailure))
	run, err := s.engine.Store().Inspect(ctx, "dead")
	require.NoError(s.t, err)
	require.NoError(s.t, s.engine.Store().Bury(ctx, run.Outbox[0], errStagedFailure))
}
