package mongostore

import (
	"context"

	"github.com/execstore/mongostore/internal/document"
)

// Discard removes dead letters for good, given their DeadLetter.Entry, so that Purge can
// delete their execution. An entry that is not dead is no error, and stays pending. Malformed
// entries can be discarded too; those of one execution and kind that have the same EntryID go
// together. Discard returns how many of the entries were dead; one whose reply was lost counts.
// One round trip for each entry.
// Returns ErrInvalid if something is no entry or names no execution, before anything
// is written, or ctx has an open transaction.
func (s *Store) Discard(ctx context.Context, entries ...Entry) (int, error) {
	return countEach(ctx, entries, func(ctx context.Context, key entryKey) (bool, error) {
		removed, err := s.discard(ctx, key)
		return removed, wrapErr("discard a dead letter of", key.execution, err)
	})
}

func (s *Store) discard(ctx context.Context, key entryKey) (removed bool, err error) {
	dead, update := document.Discard(key.Key)
	for repeated := false; ; repeated = true {
		bounded, cancel := s.bounded(ctx)
		res, err := s.executions.UpdateOne(bounded, append(document.ByID(key.execution), dead), update)
		cancel()
		if err == nil {
			return repeated || res.MatchedCount == 1, nil
		}
		if repeated || !mayHaveLanded(err) || ctx.Err() != nil {
			return false, err
		}
	}
}
