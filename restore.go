package mongostore

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/storage/document"
)

// AfterRestore prepares a database that was restored from a backup. Without it, new events and spawns get the entry IDs
// of those committed since the backup, and receivers that deduplicate drop them. It raises both sequence counters to
// the Unix time in microseconds, which is above every number issued. On a sharded cluster it invalidates the ranges of
// numbers that executions own (see Config.SeqBlock). It also creates a missing counter and repairs a damaged one.
//
// Stop all processes before the restore, and call AfterRestore before any of them starts again: a Store that has
// already committed can go on using a restored range. Calling it again, or on a database that was not restored, only
// leaves a gap in the numbers. It uses the system clock, not Config.Clock.
//
// Call it on your own Store, and on the Engine.Store of each workflow queue. Package outbox needs no such call. Without AfterRestore, a
// store notices a restore only if a counter is missing or is below a stored sequence number. AfterRestore pauses no workflow run; for
// that, see docs/runbook.md#restoring-a-backup.
//
// Returns ErrInvalid if ctx has an open transaction. After any other error, call it again.
func (s *Store) AfterRestore(ctx context.Context) error {
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return err
	}
	for _, kind := range document.SequencedKinds {
		if err := s.restartCounter(ctx, kind); err != nil {
			return wrapDriverError("raise the "+kind.Name()+" counter", "", err)
		}
	}
	return nil
}

// PauseAfterRestore is like Pause, and sets Summary.PausedAfterRestore.
func (q adminQueries) PauseAfterRestore(ctx context.Context, id string) (bool, error) {
	return q.changeSchedule(ctx, "pause", id, q.documentRules.PauseAfterRestore)
}

// ResumeAfterRestore is like Resume, but ends only a pause of PauseAfterRestore.
func (q adminQueries) ResumeAfterRestore(ctx context.Context, id string) (bool, error) {
	return q.changeSchedule(ctx, "resume", id, q.documentRules.ResumeAfterRestore)
}

func (s *Store) restartCounter(ctx context.Context, kind document.Kind) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	update := document.RestartCounterUpdate(safeCounterRestartValue(0))
	_, err := s.counters.FindOneAndUpdate(ctx, document.ByID(kind.Name()), update, options.FindOneAndUpdate().SetUpsert(true))
	if errors.Is(err, mongo.ErrNoDocuments) { // the upsert created the counter
		return nil
	}
	return err
}
