package flow

import (
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file delays a run until StartOptions.At.

// beginOrDelay suspends a new run until its StartAt. If that time has come, it makes the run due, or queues it for a slot.
func (r *run) beginOrDelay(ch *mongostore.Changes, now time.Time) {
	if !r.StartAt.After(now) {
		r.endDelay(ch, now)
		return
	}
	if r.Ticket.Limit == "" {
		r.startDeadline(r.StartAt)
	}
	r.Status, r.Outcome, r.ActivePath = runformat.Waiting, "", runformat.StartCall
	ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: wakeTimerPath, FireAt: r.StartAt})
}

func (r *run) endDelay(ch *mongostore.Changes, now time.Time) {
	r.StartAt = time.Time{}
	r.activateOrEnqueue(ch, now)
}

func (r *run) isDelayed() bool { return runformat.IsDelayed(r.Status, r.ActivePath) }

// wasWokenBeforeStartTime reports whether the run was woken before StartAt and has made no call. Cancel in an earlier release does that.
func (a *activation) wasWokenBeforeStartTime() bool {
	r := a.initial
	return !r.StartAt.IsZero() && a.now().Before(r.StartAt) && a.isPriorAttemptCountKnownToBe(0) && a.history.Count()+len(r.Calls) == 0
}

// resetToUnstarted ends the activation without calling the function, and makes the run wait for its start time or slot. It frees any slots
// left by a previous run with the same ID. No step can still be using those slots, because this activation holds the lease.
func (a *activation) resetToUnstarted() error {
	r, ch := a.initial, mongostore.Changes{Acks: []mongostore.Entry{a.event}}
	before := r.Tickets
	_ = r.applyExternalChange(func() error {
		r.dropTickets(func(ticket) bool { return true })
		r.HasOldTickets, r.Deadline = false, time.Time{}
		// If SignalWithStart was called after Cancel, its caller expects a run to handle the signal, so drop the cancellation.
		if slices.ContainsFunc(r.Signals, func(s signal) bool { return isDecodableStartSignal(s) && s.AfterCancel }) {
			r.clearCancellation()
		}
		r.beginOrDelay(&ch, a.now())
		r.finishIfCancelledBeforeStart(&ch)
		return nil
	})
	_, err := a.runs.Commit(a.ctx, r, ch)
	if a.nudgeLimitsIfChanged(&r.Header, before, r.Tickets, err); err == nil && runformat.IsFinished(r.Status) {
		a.announceFinishedRun(a.queue, r)
	}
	return err
}
