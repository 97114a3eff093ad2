package admin

import (
	"context"
	"time"

	"github.com/execstore/mongostore/outbox"
)

// Released versions of otelmongostore call OldestFailure and read Failure.Since, so those must stay compatible.

// Failure describes a pending entry or delivery of which an attempt has failed, crashed or been interrupted. It lasts during
// later attempts and pauses, so that an alarm does not end before the failure does.
type Failure struct {
	ID    string
	Since time.Time // when the first attempt failed
	Error string    // the last error of the handler; empty if there were only crashes
}

// older returns the failure that began first. One without a time is no failure: Stuck also lists slow first attempts.
func (f Failure) older(other Failure) Failure {
	if other.Since.IsZero() || !f.Since.IsZero() && !other.Since.Before(f.Since) {
		return f
	}
	return other
}

// OldestFailure returns the entry that has been failing longest, or the zero value. It reads Stuck up to the first page with one.
func (e *Executions) OldestFailure(ctx context.Context) (oldest Failure, _ error) {
	for cursor := ""; ; {
		rows, next, err := e.StuckRows(ctx, cursor, 0)
		for _, s := range rows {
			oldest = oldest.older(Failure{s.Entry.EntryID(), s.Since, s.LastError})
		}
		if cursor = next; err != nil || next == "" || !oldest.Since.IsZero() {
			return oldest, err
		}
	}
}

// OldestFailure is like Executions.OldestFailure, but for deliveries.
func (d *Deliveries) OldestFailure(ctx context.Context) (oldest Failure, _ error) {
	for cursor := ""; ; {
		rows, next, err := UnpackPage(d.StuckRows(ctx, outbox.StuckOptions{Cursor: cursor}))
		for _, row := range rows {
			oldest = oldest.older(Failure{row.ID, row.StuckSince, row.LastError})
		}
		if cursor = next; err != nil || next == "" || !oldest.Since.IsZero() {
			return oldest, err
		}
	}
}
