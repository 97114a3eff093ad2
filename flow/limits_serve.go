package flow

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// An engine admits tickets for all stored limits of its queue, also those that a deploy has removed from Options.Limits. The runs that wait
// for such a limit would otherwise wait forever.

func (e *Engine) initLimits() (err error) {
	e.limitServerReady = make(chan struct{})
	if d := e.opts.LimitLeaseFor; d != 0 && (d < 100*time.Millisecond || d > 365*24*time.Hour) {
		return invalid("Options.LimitLeaseFor", "must be between 100 ms and one year")
	}
	if e.declaredQuotas, err = validateAndCopyLimits(e.opts.Limits); err != nil {
		return err
	}
	if err := e.validateTicket("Options.Step.Ticket", e.opts.Step.Ticket); err != nil || len(e.declaredQuotas) == 0 {
		return err
	}
	return e.startServingLimits()
}

// startServingLimits creates the engine's limit server, unless it has one.
func (e *Engine) startServingLimits() error {
	set, err := e.openLimits()
	if err != nil {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.limitServer == nil {
		leaseFor := cmp.Or(e.opts.LimitLeaseFor, min(e.opts.LeaseFor, limits.DefaultLeaseFor))
		if e.limitServer, err = set.NewServer(ticketAdmitter{e}, e.declaredQuotas, e.opts.PollEvery, leaseFor); err == nil {
			close(e.limitServerReady)
		}
	}
	return err
}

func (e *Engine) serveLimitsUntilDone(ctx context.Context) {
	select {
	case <-e.limitServerReady:
		e.limitServer.Run(mongox.MarkRetried(ctx))
	case <-ctx.Done():
	}
}

func (e *Engine) setUpLimits(ctx context.Context) error {
	if len(e.declaredQuotas) == 0 {
		return nil
	}
	set, err := e.openLimits()
	if err != nil {
		return err
	}
	return set.Setup(ctx)
}

// ticketAdmitter implements limits.Runs.
type ticketAdmitter struct{ *Engine }

// maxAdmitConflicts bounds the retries of an admission that keeps conflicting with the run's own commits. The limit tries again later.
const maxAdmitConflicts = 20

// Admit gives slots to a run's tickets. Unlike queue.update, it retries a conflict at once, as a backoff would delay the whole limit.
func (e ticketAdmitter) Admit(ctx context.Context, id string, isRated map[string]bool, mayCommit func() bool) (err error) {
	for range maxAdmitConflicts {
		var r run
		var ch mongostore.Changes
		if err := e.runs.Load(ctx, id, &r); err != nil {
			return err
		}
		_ = r.applyExternalChange(func() error { r.admit(&ch, isRated, e.now()); return nil })
		if !mayCommit() {
			return nil
		}
		if _, err = e.runs.Commit(ctx, &r, ch); err == nil {
			e.syncers.noteVersion(id, r.Version)
			e.userStore.WakeDrain(e.relay)
		}
		if !errors.Is(err, mongostore.ErrConflict) {
			break
		}
	}
	return err
}

// Revoke takes back the slots of a run's steps, unless the run is leased. It ignores a conflict, which suggests that the run is executing.
func (e ticketAdmitter) Revoke(ctx context.Context, id string) error {
	var r run
	if err := e.runs.Load(ctx, id, &r); err != nil {
		return err
	}
	before := r.Tickets
	_ = r.applyExternalChange(func() error { r.revokeStepSlots(e.now()); return nil })
	if slices.Equal(before, r.Tickets) {
		return nil
	}
	err := admin.FlowSupportOf(e.runs).CommitUnlessLeased(ctx, &r)
	if e.nudgeLimitsIfChanged(&r.Header, before, r.Tickets, err); errors.Is(err, mongostore.ErrConflict) {
		return nil
	}
	return err
}

// nudgeLimitsIfChanged nudges each limit whose tickets in a run differ between before and after, unless the commit certainly failed.
func (q *queue) nudgeLimitsIfChanged(h *mongostore.Header, before, after []ticket, commitErr error) {
	if slices.Equal(before, after) || commitErr != nil && !errors.Is(commitErr, mongostore.ErrUnknownOutcome) {
		return
	}
	if set, err := q.openLimits(); err == nil {
		set.NudgeForChanges(h.ID, h.Version, before, after)
	}
}

// nudgeLimitAfterStart asks the limit of a new run's ticket to assign its slots now, so that the run need not wait for a poll.
func (q *queue) nudgeLimitAfterStart(ctx context.Context, t runformat.Ticket) {
	if t.Limit == "" {
		return
	}
	if set, err := q.openLimits(); err == nil {
		set.NudgeAfterWrite(ctx, t.Limit)
	}
}

// stillHoldsSlots reports whether a finished run still counts against a limit. A terminated run does until its steps have returned.
func (q *queue) stillHoldsSlots(ctx context.Context, r *run) (bool, error) {
	if len(r.Tickets) == 0 {
		return false, nil
	}
	set, err := q.openLimits()
	if err != nil {
		return false, err
	}
	return set.IsLeased(ctx, r.ID)
}
