package flow

import (
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file delays a run until StartOptions.At.

// start makes a run that has not begun due, queued or delayed.
func (r *run) start(ch *mongostore.Changes, now time.Time) {
	if !r.StartAt.After(now) {
		r.endDelay(ch, now)
		return
	}
	if r.Ticket.Limit == "" {
		r.startDeadline(r.StartAt)
	}
	r.Status, r.Outcome, r.ActivePath = runformat.Waiting, "", runformat.StartCall
	ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: timerPath, FireAt: r.StartAt})
}

func (r *run) endDelay(ch *mongostore.Changes, now time.Time) {
	r.StartAt = time.Time{}
	r.begin(ch, now)
}

func (r *run) isDelayed() bool { return runformat.IsDelayed(r.Status, r.ActivePath) }

// isPremature reports whether an earlier release has woken a delayed run, as its Cancel does, but has not executed it.
func (a *activation) isPremature() bool {
	r := a.initial
	return !r.StartAt.IsZero() && a.now().Before(r.StartAt) && a.followsAttempt(0) && a.history.Count()+len(r.Calls) == 0
}

// startAgain ends an activation of a run that must not begin yet. It frees the run's slots, which no step can be using,
// because this activation has the lease.
func (a *activation) startAgain() error {
	r, ch := a.initial, mongostore.Changes{Acks: []mongostore.Entry{a.event}}
	before := r.Tickets
	_ = r.change(func() error {
		r.dropTickets(func(ticket) bool { return true })
		r.HasOldTickets, r.Deadline = false, time.Time{}
		if slices.ContainsFunc(r.Signals, func(s signal) bool { return startsRun(s) && s.AfterCancel }) { // as in mustRunAgain
			r.endCancellation()
		}
		r.start(&ch, a.now())
		r.finishUnbegun(&ch)
		return nil
	})
	_, err := a.runs.Commit(a.ctx, r, ch)
	if a.nudgeChanged(before, r.Tickets, err); err == nil && runformat.IsFinished(r.Status) {
		a.announceEnd(a.queue, r)
	}
	return err
}
