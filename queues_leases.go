package mongostore

import (
	"context"
	"errors"

	"github.com/execstore/mongostore/internal/admin/hook"
	"github.com/execstore/mongostore/internal/document"
)

// CheckRun compares a loaded run with its document, without transferring the snapshot. It joins a session in ctx.
func (f flowSupport) CheckRun(ctx context.Context, run any) (hook.RunState, error) {
	h := run.(Execution).ExecutionHeader()
	doc, err := f.readExecutionFields(ctx, "check", h.ID, document.ChangeFields(h.Version))
	if errors.Is(err, ErrNotFound) {
		return hook.RunState{HasChanged: true}, nil
	}
	if err != nil {
		return hook.RunState{}, err
	}
	_, isPaused := document.PausedSince(doc)
	return hook.RunState{HasChanged: !h.cachedDocumentState().Describes(doc), IsPaused: isPaused, LeaseToken: document.LeaseOf(doc).Token}, nil
}

// CommitUnderLease commits the snapshot of a run and acks nothing. Returns ErrLeaseLost unless token holds the lease.
func (f flowSupport) CommitUnderLease(ctx context.Context, run any, token string, restartsAttemptCount bool) error {
	c, err := f.encodeCommit(ctx, run.(Execution), &Changes{})
	if err != nil {
		return err
	}
	c.contents.Acks = document.Acks{Token: token, Unrecorded: !restartsAttemptCount}
	_, err = f.applyEncodedCommit(ctx, c)
	return err
}
