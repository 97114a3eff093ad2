package flow

import (
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/limits"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file changes the tickets in a run's snapshot. Each change replaces the slice, which copies of the run may share.

type ticket = runformat.IssuedTicket

func newTicket(t runformat.Ticket, call string, now time.Time) ticket {
	return ticket{ID: limits.NewTicketID(now), Call: call, Ticket: t, State: runformat.TicketWaiting}
}

func isStepTicket(t ticket) bool { return t.Call != "" }

func isAdmittedStepTicket(t ticket) bool { return isStepTicket(t) && !t.IsWaiting() }

func isWaitingStepTicket(t ticket) bool { return isStepTicket(t) && t.IsWaiting() }

// recordNoWaitingStepBegan makes r's next commit record that no step has begun while its ticket was waiting, up to the given
// attempt of the wake event. Earlier releases ignore tickets. Their commits and their attempts outdate the record.
func (r *run) recordNoWaitingStepBegan(attempt int) {
	if slices.ContainsFunc(r.Tickets, isWaitingStepTicket) {
		r.TicketsRespected = runformat.Delivery{Version: r.Version + 1, Attempt: attempt}
	}
}

// TicketsField implements document.Run.
func (r *run) TicketsField() document.Tickets {
	if r.Tickets == nil {
		return nil
	}
	return limits.Field(r.Tickets)
}

// dropTickets keeps an empty slice, so that the next commit also empties the top-level field.
func (r *run) dropTickets(isDropped func(ticket) bool) {
	r.Tickets = slices.DeleteFunc(slices.Clone(r.Tickets), isDropped)
}

// lacksSlot reports whether the run needs a slot of its own before its function may be called.
func (r *run) lacksSlot() bool {
	own, ok := r.OwnTicket()
	return r.Ticket.Limit != "" && (!ok || own.IsWaiting())
}

func (r *run) isQueued() bool { return r.IsQueued(r.Status, r.ActivePath) }

// activateOrEnqueue makes a new or reopened run due, or queues it if it needs a slot.
func (r *run) activateOrEnqueue(ch *mongostore.Changes, now time.Time) {
	if r.Ticket.Limit == "" {
		r.dropTickets(isStepTicket)
		r.startDeadline(now)
		r.activate(ch)
		return
	}
	r.enqueue(newTicket(r.Ticket, "", now))
}

// enqueue suspends the run until own is admitted. A queued run has no event and no timer, so a backlog delays no claim.
func (r *run) enqueue(own ticket) {
	r.Tickets, r.Status, r.Outcome, r.ActivePath = []ticket{own}, runformat.Waiting, "", own.CallName()
}

// admit gives a slot to each waiting ticket in isRated, and wakes the run.
func (r *run) admit(ch *mongostore.Changes, isRated map[string]bool, now time.Time) {
	if r.Tickets = append([]ticket{}, r.Tickets...); runformat.IsFinished(r.Status) { // an earlier release has finished it
		r.dropTickets(ticket.IsWaiting)
	}
	admitsAny := false
	for i, t := range r.Tickets {
		if rated, isGranted := isRated[t.ID]; isGranted && t.IsWaiting() {
			r.Tickets[i].State, r.Tickets[i].IsRated, admitsAny = runformat.TicketAdmitted, rated, true
		}
	}
	if admitsAny {
		r.startDeadline(now)
		r.forceWake(ch)
	}
}

// revokeStepSlots makes the steps that have slots wait again, with new tickets. Unless the run is blocked, only an earlier
// release suspends it with such slots. That release has ignored them, so they are dropped.
func (r *run) revokeStepSlots(now time.Time) {
	if r.isSuspended() && !r.Blocked.Pending {
		r.dropTickets(isAdmittedStepTicket)
		return
	}
	r.Tickets = slices.Clone(r.Tickets)
	for i, t := range r.Tickets {
		if isAdmittedStepTicket(t) && !runformat.IsFinished(r.Status) {
			r.Tickets[i] = newTicket(t.Ticket, t.Call, now)
			r.Tickets[i].MayHaveBegun = true
		}
	}
}

// pendingTickets returns one pending call for each limit and key that the run waits for.
func (r *run) pendingTickets() (pending []Pending) {
	var indexByName map[string]int
	for _, t := range r.Tickets {
		if !t.IsWaiting() {
			continue
		}
		name, since := t.CallName(), limits.IssuedAt(t.ID)
		if i, ok := indexByName[name]; !ok {
			indexByName, pending = withKey(indexByName, name, len(pending)), append(pending, Pending{Name: name, Since: since})
		} else if since.Before(pending[i].Since) {
			pending[i].Since = since
		}
	}
	return pending
}

// heldLimits returns "<queue>/<limit>" for the limits in which the run or an ancestor holds a slot until the run has finished.
func (r *run) heldLimits(queue string) []string {
	if r.Ticket.Limit == "" {
		return r.AncestorLimits
	}
	return append(slices.Clip(r.AncestorLimits), limitNameWithQueue(queue, r.Ticket.Limit))
}

func limitNameWithQueue(queue, limit string) string { return queue + "/" + limit }
