package flow

import (
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file changes a run's tickets. Each change replaces r.Tickets with a new slice, because copies of the run may share the old one.

type ticket = runformat.IssuedTicket

func newTicket(t runformat.Ticket, call string, now time.Time) ticket {
	return ticket{ID: limits.WithCost(limits.NewTicketID(now), t.Cost), Call: call, Ticket: t, State: runformat.TicketWaiting}
}

func isStepTicket(t ticket) bool { return t.Call != "" }

func isAdmittedStepTicket(t ticket) bool { return isStepTicket(t) && !t.IsWaiting() }

func isWaitingStepTicket(t ticket) bool { return isStepTicket(t) && t.IsWaiting() }

// recordNoWaitingStepBegan records that no step has begun while its ticket was waiting, up to this attempt of the wake event. After a
// crash, a cancellation may then skip the steps that still wait. An earlier release ignores tickets and could begin such a step. So the
// record includes the run's version and the attempt, and no longer matches once such a release has touched the run.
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

// dropTickets removes tickets. It never sets r.Tickets to nil, because a commit would then leave the old tickets in the indexed field.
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

// enqueue suspends the run until its own ticket is admitted. The run has no event or timer meanwhile, so workers never scan it.
func (r *run) enqueue(own ticket) {
	r.Tickets, r.Status, r.Outcome, r.ActivePath = []ticket{own}, runformat.Waiting, "", own.CallName()
}

// admit gives a slot to each waiting ticket whose ID is a key of isRated, and wakes the run. The map's value becomes ticket.IsRated.
func (r *run) admit(ch *mongostore.Changes, isRated map[string]bool, now time.Time) {
	// If an earlier release has finished the run and left its waiting tickets behind, drop those tickets instead of admitting them.
	if r.Tickets = append([]ticket{}, r.Tickets...); runformat.IsFinished(r.Status) {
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

// revokeStepSlots takes the slots from the steps of an idle run, and gives them new waiting tickets. If the run is suspended but not
// blocked, an earlier release has executed it and ignored the tickets. They are then obsolete, and are only dropped.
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

// heldLimits returns "<queue>/<limit>" for each limit in which the run or an ancestor holds a slot through its StartOptions.Ticket.
func (r *run) heldLimits(queue string) []string {
	if r.Ticket.Limit == "" {
		return r.AncestorLimits
	}
	return append(slices.Clip(r.AncestorLimits), limitNameWithQueue(queue, r.Ticket.Limit))
}

func limitNameWithQueue(queue, limit string) string { return queue + "/" + limit }
