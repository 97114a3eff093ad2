package stored

import (
	"context"
	"errors"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// Controls holds the values that ReadControls reads.
type Controls struct {
	Executions, Deliveries map[string]string // selected fields by ID
	Paused                 []string
	Stats, OutboxStats     string
}

// ReadControls reads pauses, stuck and long-running work, and the times of claims and trace steps, as of Now.
func ReadControls(ctx context.Context, db *mongo.Database) (*Controls, error) {
	store, events, err := OpenIncident(db, mongostoretest.NewClock(Now))
	if err != nil {
		return nil, err
	}
	all, listErr := store.List(ctx, mongostore.ListOptions{})
	paused, pausedErr := store.List(ctx, mongostore.ListOptions{Paused: true})
	s, statsErr := store.Stats(ctx)
	deliveries, deliveriesErr := events.List(ctx, outbox.ListOptions{})
	o, outboxErr := events.Stats(ctx)
	if err := errors.Join(listErr, pausedErr, statsErr, deliveriesErr, outboxErr); err != nil {
		return nil, err
	}
	result := &Controls{
		Executions: map[string]string{}, Deliveries: map[string]string{},
		Stats:       fmt.Sprint([]any{s.Pending, s.Due, s.Leased, s.BackingOff, s.Dead, s.LongRunning, s.Paused}),
		OutboxStats: fmt.Sprint([]any{o.Pending, o.Processing, o.Due, o.BackingOff, o.Dead, o.LongRunning}),
	}
	for _, row := range all.Items {
		in, err := store.Inspect(ctx, row.ID)
		if err != nil {
			return nil, err
		}
		fields := []any{row.PausedAt, in.LeasedUntil, in.TraceTimes, toDeadLetters(in.Dead)}
		if s := in.Stuck; s != nil {
			fields = append(fields, s.Entry.EntryID(), s.Attempts, s.LastError, s.Since, s.RetryAt, s.PausedAt, s.RunningSince)
		}
		result.Executions[row.ID] = fmt.Sprint(fields)
	}
	for _, row := range paused.Items {
		result.Paused = append(result.Paused, row.ID)
	}
	for _, d := range deliveries.Items {
		result.Deliveries[d.ID] = fmt.Sprint([]any{d.Status, d.Attempt, d.LastError, d.DueAt, d.Until, d.ClaimedAt, d.StuckSince, d.RunningSince})
	}
	return result, nil
}
