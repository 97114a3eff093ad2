package admin

import (
	"context"
	"time"

	"github.com/execstore/mongostore/outbox"
)

// Failure describes a pending entry or delivery that has had a failed, crashed or interrupted attempt. The entry still counts as failing
// during a later attempt or a pause. Otherwise an alarm would clear each time that a retry begins.
type Failure struct {
	ID    string
	Since time.Time // when the first attempt failed
	Error string    // the last error of the handler; empty if there were only crashes
}

// older returns the Failure that began first. It ignores a Failure with a zero Since, which is an entry whose first attempt is merely slow.
func (f Failure) older(other Failure) Failure {
	if other.Since.IsZero() || !f.Since.IsZero() && !other.Since.Before(f.Since) {
		return f
	}
	return other
}

// OldestFailure returns the entry that has been failing longest, or the zero value. It reads the pages of stuck entries only up to the
// first page that has a failing entry.
func (e *Executions) OldestFailure(ctx context.Context) (oldest Failure, _ error) {
	for cursor := ""; ; {
		rows, next, err := e.StuckRows(ctx, cursor, 0)
		for _, s := range rows {
			oldest = oldest.older(Failure{s.Entry.EntryID(), s.Since, s.LastError})
		}
		cursor = next
		if err != nil || next == "" || !oldest.Since.IsZero() {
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
		cursor = next
		if err != nil || next == "" || !oldest.Since.IsZero() {
			return oldest, err
		}
	}
}
