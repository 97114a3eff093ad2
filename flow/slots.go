package flow

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file makes an activation and its steps wait for their slots.

// ticketChanges is what an activation has done to the run's tickets, which a pass may change at the same time. It is guarded
// by activation.stateMu.
type ticketChanges struct {
	requested       map[string]ticket // by call; they may not be stored yet
	released, begun map[string]bool   // by ID
	ticketedCalls   map[string]bool   // the steps with a Ticket that the replay has reached
	awaitingSlots   int               // the branches that are parked for a slot

	storedByCall    map[string]ticket // of the newest run that a branch has seen
	storedAtVersion int64
}

// applyTickets writes the activation's changes into the tickets of r. stateMu must be held.
func (a *activation) applyTickets(r *run) {
	if len(r.Tickets)+len(a.requested) == 0 {
		return
	}
	r.dropTickets(func(t ticket) bool { return a.released[t.ID] || isStepTicket(t) && a.history.Get(t.Call) != nil })
	missing := maps.Clone(a.requested)
	maps.DeleteFunc(missing, func(call string, _ ticket) bool { return a.history.Get(call) != nil })
	doubtsWaits := !a.trustsWaits()
	for i, t := range r.Tickets {
		if doubtsWaits && isWaitingStep(t) && t.ID != a.requested[t.Call].ID {
			r.Tickets[i].MayHaveBegun = true
		}
		if delete(missing, t.Call); a.begun[t.ID] {
			r.Tickets[i].State = runformat.TicketBegun
		}
	}
	r.Tickets = slices.AppendSeq(r.Tickets, maps.Values(missing))
}

// unknownWorkflowGrace is how long engines without the run's code may block a run before its steps lose their tickets. During a
// deploy, another engine soon takes the run.
const unknownWorkflowGrace = time.Minute

// dropUnusedTickets is for the commit that ends the activation. stateMu must be held.
func (a *activation) dropUnusedTickets(r *run, hasEnded bool) {
	bug, _ := a.failure.(*bugError)
	blocked := a.initial.Blocked
	if bug != nil && bug.needsNewerCode && (!blocked.Pending || a.now().Sub(blocked.Since) < unknownWorkflowGrace) {
		return
	}
	isReplayComplete := a.failure == nil
	r.dropTickets(func(t ticket) bool {
		return isStepTicket(t) && (hasEnded || isReplayComplete && !a.ticketedCalls[t.Call])
	})
}

// saveTickets commits the changes to the tickets, unless they are stored.
func (a *activation) saveTickets() error {
	return a.commitUnderLease(func(r *run) (mustCommit, _ bool, _ error) {
		before := r.Tickets
		a.locked(func() { a.applyTickets(r) })
		return !slices.Equal(before, r.Tickets), false, nil
	})
}

// requeue ends an activation of a run that lacks its slot. An earlier release has woken the run, and may have executed it.
func (a *activation) requeue() error {
	r, own := a.initial, newTicket(a.initial.Ticket, "", a.now())
	before := r.Tickets
	own.MayHaveBegun = true
	r.enqueue(own)
	_, err := a.runs.Commit(a.ctx, r, mongostore.Changes{Acks: []mongostore.Entry{a.event}})
	a.nudgeChanged(before, r.Tickets, err)
	return err
}

// markBegun notes that the work of a ticket begins now, if a rate counts it. The ticket counts until a pass sees that, so the
// work need not wait for the commit. If it did, a slow reply could delay the work until its start no longer counts.
func (a *activation) markBegun(t ticket) {
	if t.IsRated && t.State != runformat.TicketBegun {
		a.locked(func() { a.begun = withKey(a.begun, t.ID, true) })
		a.wakeKeeper()
	}
}

// beginWithTickets precedes the call of the function of a run that has tickets.
func (a *activation) beginWithTickets() error {
	_ = a.startServingLimits()                                 // it fails only for a queue whose name is too long to have limits
	if slices.ContainsFunc(a.initial.Tickets, isWaitingStep) { // record this attempt, so that the waits can be cancelled after a crash
		err := a.commitUnderLease(func(r *run) (mustCommit, _ bool, _ error) {
			a.locked(func() { a.applyTickets(r) })
			return true, false, nil
		})
		if err != nil && !errors.Is(err, mongostore.ErrTooLarge) {
			return err
		}
	}
	if own, _ := a.initial.OwnTicket(); a.hasWorkflow() {
		a.markBegun(own)
	}
	if slices.ContainsFunc(a.initial.Tickets, isStepTicket) { // a crashed process may have left that of a step with a checkpoint
		a.wakeKeeper()
	}
	return nil
}

// prepareTicket checks the Ticket of a step that has no checkpoint.
func (c *Context) prepareTicket(s *step) {
	if s.Ticket == (Ticket{}) {
		return
	}
	a := c.activation
	c.blockIfInvalid("step "+s.name, a.validateTicket("StepOptions.Ticket", s.Ticket))
	if slices.Contains(a.initial.heldLimits(a.name), qualifiedLimit(a.name, s.Ticket.Limit)) { // runs could hold all slots, and wait forever
		reason := fmt.Sprintf("must not be %q, in which the run or an ancestor holds a slot", s.Ticket.Limit)
		c.blockIfInvalid("step "+s.name, invalid("StepOptions.Ticket.Limit", reason))
	}
	a.locked(func() { a.ticketedCalls = withKey(a.ticketedCalls, s.checkpointName, true) })
}

// ticketOf returns the ticket that a step has, as of r or a newer run, or the zero ticket.
func (a *activation) ticketOf(r *run, s *step) ticket {
	if r.Tickets == nil && s.Ticket == (Ticket{}) {
		return ticket{}
	}
	a.stateMu.Lock()
	defer a.stateMu.Unlock()
	if r.Version > a.storedAtVersion {
		a.storedByCall, a.storedAtVersion = make(map[string]ticket, len(r.Tickets)), r.Version
		for _, t := range r.Tickets {
			a.storedByCall[t.Call] = t
		}
	}
	if t, ok := a.storedByCall[s.checkpointName]; ok && !a.released[t.ID] {
		return t
	}
	return a.requested[s.checkpointName]
}

// trustsWaits reports whether every process that may have executed the run before this activation has respected its tickets.
func (a *activation) trustsWaits() bool {
	respected := a.initial.TicketsRespected
	return a.beganClean || respected.Version == a.initial.Version && a.followsAttempt(respected.Attempt)
}

// isUnbegun reports whether a step's ticket shows that no process has an attempt of the step without an outcome.
func (a *activation) isUnbegun(t ticket, s *step) bool {
	return t.IsWaiting() && !t.MayHaveBegun && !s.state.Interrupted && a.trustsWaits()
}

// fits reports whether a step asks for t, or for no ticket if t is zero. A ticket keeps its place if only the priority has changed.
func fits(t ticket, s *step) bool { return t.Limit == s.Ticket.Limit && t.Key == s.Ticket.Key }

// releaseTicket gives up a step's ticket, if it has one. The keeper commits that at once, whatever the other branches do.
func (a *activation) releaseTicket(t ticket) {
	if t.ID == "" {
		return
	}
	a.locked(func() {
		if requested, ok := a.requested[t.Call]; ok {
			a.released = withKey(a.released, requested.ID, true)
			delete(a.requested, t.Call)
		}
		a.released = withKey(a.released, t.ID, true)
	})
	a.wakeKeeper()
}

// replaceTicket gives a step the ticket that it asks for, or none, instead of old. A deploy may have changed its Ticket.
func (c *Context) replaceTicket(s *step, old ticket) {
	a := c.activation
	if a.releaseTicket(old); s.Ticket == (Ticket{}) {
		c.stopIf(a.saveTickets()) // after a crash, the stored ticket would show that the step had not begun
		return
	}
	t := newTicket(runformat.Ticket(s.Ticket), s.checkpointName, a.now())
	t.MayHaveBegun = !c.cancelGuard.allowsCancel()
	a.locked(func() { a.requested = withKey(a.requested, t.Call, t) })
}

// awaitSlot parks the branch until changed is ready, or stops it. The ticket stands for the pending call.
func (c *Context) awaitSlot(s *step, changed <-chan struct{}) {
	a := c.activation
	s.state.Interrupted = s.state.Interrupted || !c.cancelGuard.allowsCancel() // the doubt must outlast a suspension
	a.locked(func() { a.calls[s.checkpointName], a.awaitingSlots = s.state, a.awaitingSlots+1 })
	defer a.locked(func() { a.awaitingSlots-- })
	a.wakeKeeper()
	if !c.parkFor(parkedInBackoff, changed, time.Time{}) {
		c.stop()
	}
}

// attemptInSlot is attempt for a step that holds t, or the zero ticket. Each attempt needs a new ticket.
func (c *Context) attemptInSlot(s *step, t ticket) *checkpoint {
	s.slot = t
	defer c.activation.releaseTicket(t)
	return c.attempt(s)
}
