package mongostore

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file lets an operator pause, resume, retry and interrupt the deliveries of one execution.

// Pause stops relays and Claim from leasing an execution until Resume, and reports false if it is paused
// already. Commits still succeed, and their entries wait. Purge keeps a paused execution. Summary.PausedAt,
// ListOptions.Paused and Stats.Paused show paused executions.
//
// Pause does not end a lease. A relay that has already claimed the execution finishes its current handler call, and may
// start further calls for at most a second; see Interrupt. PendingOutbox, PendingSpawns and DueTimers ignore a pause.
//
// Pause, Resume, RetryNow and Interrupt take one round trip, or two if they change nothing.
//
// Returns ErrNotFound if the execution does not exist, and ErrTooLarge if its document is full. Returns
// ErrInvalid if id is not valid or ctx has an open transaction.
func (s *Store) Pause(ctx context.Context, id string) (bool, error) {
	return s.changeSchedule(ctx, "pause", id, s.documentRules.Pause)
}

// Resume ends the pause of an execution, and reports false if it is not paused. Its pending events and spawns, and the
// timers that became due meanwhile, are due at once, even if one was waiting for a retry. Only the wait that follows
// Interrupt continues. The pause does not count towards RelayConfig.GiveUpAfter.
//
// For a workflow run, Resume does not end the backoff of a step.
//
// Returns ErrNotFound if the execution does not exist. Returns ErrInvalid if id is not valid or ctx has an open
// transaction.
func (s *Store) Resume(ctx context.Context, id string) (bool, error) {
	return s.changeSchedule(ctx, "resume", id, s.documentRules.Resume)
}

// PauseAfterRestore is like Pause, and sets Summary.PausedAfterRestore.
func (q adminQueries) PauseAfterRestore(ctx context.Context, id string) (bool, error) {
	return q.changeSchedule(ctx, "pause", id, q.documentRules.PauseAfterRestore)
}

// ResumeAfterRestore is like Resume, but ends only a pause of PauseAfterRestore.
func (q adminQueries) ResumeAfterRestore(ctx context.Context, id string) (bool, error) {
	return q.changeSchedule(ctx, "resume", id, q.documentRules.ResumeAfterRestore)
}

// RetryNow ends the backoff of an execution's failed entry, which keeps its attempt count. It never fires a timer
// early. It reports false if no entry is waiting for a retry, or if the execution is leased or paused. After
// Interrupt, it can start the retry before the interrupted handler has returned.
//
// Returns ErrNotFound if the execution does not exist. Returns ErrInvalid if id is not valid or ctx has an open
// transaction.
func (s *Store) RetryNow(ctx context.Context, id string) (bool, error) {
	return s.changeSchedule(ctx, "retry", id, s.documentRules.RetryNow)
}

// Interrupt revokes the lease on an execution, for example because its handler hangs, and reports false if there is no
// unexpired lease. The attempt counts as failed. The holder's acks return ErrLeaseLost from then on, so all entries
// that it has not acked are delivered again.
//
// A relay cancels the handler's ctx when it next renews the lease. The retry waits until the lease would have expired.
// It therefore overlaps with the interrupted handler only if the handler ignores its ctx, or if RetryNow ends the wait.
// If the document is at the 16 MiB limit, Interrupt does not record the error, and Resume, Bury and Requeue can end the
// wait too.
//
// Returns ErrNotFound if the execution does not exist. Returns ErrInvalid if id is not valid or ctx has an open
// transaction.
func (s *Store) Interrupt(ctx context.Context, id string) (bool, error) {
	revoked, err := s.changeSchedule(ctx, "interrupt", id, func(now float64) (bson.D, bson.A) {
		return s.documentRules.Interrupt(now, texts.Interrupted)
	})
	if errors.Is(err, ErrTooLarge) {
		return s.changeSchedule(ctx, "interrupt", id, document.CompactInterrupt)
	}
	return revoked, err
}

// changeSchedule updates an execution if it meets the conditions from build, and reports whether it did. It also reports true
// if a resend after a lost reply matches nothing, because the first send may have made the conditions false.
func (s *Store) changeSchedule(ctx context.Context, op, id string, build func(now float64) (conditions bson.D, update bson.A)) (bool, error) {
	if err := validateRequiredText("id", id); err != nil {
		return false, err
	}
	ctx, err := rejectTransaction(ctx)
	if err != nil {
		return false, err
	}
	now, err := s.validatedNowSeconds()
	if err != nil {
		return false, err
	}
	conditions, update := build(now)
	matched, resent, err := s.updateAndResendOnce(ctx, append(document.Committed(id), conditions...), update)
	if err == nil && matched == 0 {
		var exists bool
		if exists, err = s.executionExists(ctx, s.latestReader, document.Committed(id)); err == nil && !exists {
			return false, &opError{op: op, executionID: id, sentinel: ErrNotFound}
		}
	}
	if err != nil || matched == 0 && !resent {
		return false, wrapDriverError(op, id, err)
	}
	s.leaseScopeFor(ctx, id).invalidateCache()
	s.wakeRelays(id, nil, now)
	return true, nil
}

// pausedAt returns when the execution in doc was paused, or the zero time if it is not paused.
func pausedAt(doc bson.Raw) time.Time {
	if since, isPaused := document.PausedSince(doc); isPaused {
		return document.Time(since)
	}
	return time.Time{}
}
