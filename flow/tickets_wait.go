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
	activation      *activation
	requested       map[string]ticket // by call; they may not be stored yet
	released, begun map[string]bool   // by ID
	ticketedCalls   map[string]bool   // the steps with a Ticket that the replay has reached
	awaitingSlots   int               // the branches that are parked for a slot

	storedByCall    map[string]ticket // of the newest run that a branch has seen
	storedAtVersion int64
}

// applyLocked writes the activation's changes into the tickets of r. stateMu must be held.
func (tc *ticketChanges) applyLocked(r *run) {
	if len(r.Tickets)+len(tc.requested) == 0 {
		return
	}
	r.dropTickets(func(t ticket) bool {
		return tc.released[t.ID] || isStepTicket(t) && tc.activation.history.Get(t.Call) != nil
	})
	missing := maps.Clone(tc.requested)
	maps.DeleteFunc(missing, func(call string, _ ticket) bool { return tc.activation.history.Get(call) != nil })
	doubtsWaits := !tc.haveAllProcessesObeyedTickets()
	for i, t := range r.Tickets {
		if doubtsWaits && isWaitingStepTicket(t) && t.ID != tc.requested[t.Call].ID {
			r.Tickets[i].MayHaveBegun = true
		}
		if delete(missing, t.Call); tc.begun[t.ID] {
			r.Tickets[i].State = runformat.TicketBegun
		}
	}
	r.Tickets = slices.AppendSeq(r.Tickets, maps.Values(missing))
}

// unknownWorkflowGrace is how long engines without the run's code may block a run before its steps lose their tickets. During a
// deploy, another engine soon takes the run.
const unknownWorkflowGrace = time.Minute

// dropUnusedLocked is for the commit that ends the activation. stateMu must be held.
func (tc *ticketChanges) dropUnusedLocked(r *run, hasEnded bool) {
	a := tc.activation
	bug, _ := a.failure.(*bugError)
	blocked := a.initial.Blocked
	if bug != nil && bug.needsNewerCode && (!blocked.Pending || a.now().Sub(blocked.Since) < unknownWorkflowGrace) {
		return
	}
	isReplayComplete := a.failure == nil
	r.dropTickets(func(t ticket) bool {
		return isStepTicket(t) && (hasEnded || isReplayComplete && !tc.ticketedCalls[t.Call])
	})
}

// save commits the changes to the tickets, unless they are stored.
func (tc *ticketChanges) save() error {
	return tc.activation.view.commitIf(func(r *run) bool {
		before := r.Tickets
		tc.activation.locked(func() { tc.applyLocked(r) })
		return !slices.Equal(before, r.Tickets)
	})
}

// requeueForSlot ends an activation of a run that lacks its slot. An earlier release has woken the run, and may have executed it.
func (a *activation) requeueForSlot() error {
	r, own := a.initial, newTicket(a.initial.Ticket, "", a.now())
	before := r.Tickets
	own.MayHaveBegun = true
	r.enqueue(own)
	_, err := a.runs.Commit(a.ctx, r, mongostore.Changes{Acks: []mongostore.Entry{a.event}})
	a.nudgeLimitsIfChanged(before, r.Tickets, err)
	return err
}

// markBegun notes that the work of a ticket begins now, if a rate counts it. The ticket counts until a pass sees that, so the
// work need not wait for the commit. If it did, a slow reply could delay the work until its start no longer counts.
func (tc *ticketChanges) markBegun(t ticket) {
	if t.IsRated && t.State != runformat.TicketBegun {
		tc.activation.locked(func() { tc.begun = withKey(tc.begun, t.ID, true) })
		tc.activation.syncer.wake()
	}
}

// beginActivation precedes the call of the function of a run that has tickets.
func (tc *ticketChanges) beginActivation() error {
	a := tc.activation
	_ = a.startServingLimits()                                       // it fails only for a queue whose name is too long to have limits
	if slices.ContainsFunc(a.initial.Tickets, isWaitingStepTicket) { // record this attempt, so that the waits can be cancelled after a crash
		err := a.view.commitIf(func(r *run) bool {
			a.locked(func() { tc.applyLocked(r) })
			return true
		})
		if err != nil && !errors.Is(err, mongostore.ErrTooLarge) {
			return err
		}
	}
	if own, _ := a.initial.OwnTicket(); a.isWorkflowRegistered() {
		tc.markBegun(own)
	}
	if slices.ContainsFunc(a.initial.Tickets, isStepTicket) { // a crashed process may have left that of a step with a checkpoint
		a.syncer.wake()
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
	if slices.Contains(a.initial.heldLimits(a.name), limitNameWithQueue(a.name, s.Ticket.Limit)) { // runs could hold all slots, and wait forever
		reason := fmt.Sprintf("must not be %q, in which the run or an ancestor holds a slot", s.Ticket.Limit)
		c.blockIfInvalid("step "+s.name, invalid("StepOptions.Ticket.Limit", reason))
	}
	a.locked(func() { a.tickets.ticketedCalls = withKey(a.tickets.ticketedCalls, s.checkpointName, true) })
}

// ticketOf returns the ticket that a step has, as of r or a newer run, or the zero ticket.
func (tc *ticketChanges) ticketOf(r *run, s *step) ticket {
	if r.Tickets == nil && s.Ticket == (Ticket{}) {
		return ticket{}
	}
	tc.activation.stateMu.Lock()
	defer tc.activation.stateMu.Unlock()
	if r.Version > tc.storedAtVersion {
		tc.storedByCall, tc.storedAtVersion = make(map[string]ticket, len(r.Tickets)), r.Version
		for _, t := range r.Tickets {
			tc.storedByCall[t.Call] = t
		}
	}
	if t, ok := tc.storedByCall[s.checkpointName]; ok && !tc.released[t.ID] {
		return t
	}
	return tc.requested[s.checkpointName]
}

// haveAllProcessesObeyedTickets reports whether every process that may have executed the run before this activation has respected its tickets.
func (tc *ticketChanges) haveAllProcessesObeyedTickets() bool {
	a := tc.activation
	respected := a.initial.TicketsRespected
	return a.clean.beganClean || respected.Version == a.initial.Version && a.hasExactlyNPriorDeliveries(respected.Attempt)
}

// provesStepHasNotBegun reports whether a step's ticket shows that no process has an attempt of the step without an outcome.
func (tc *ticketChanges) provesStepHasNotBegun(t ticket, s *step) bool {
	return t.IsWaiting() && !t.MayHaveBegun && !s.state.Interrupted && tc.haveAllProcessesObeyedTickets()
}

// ticketMatchesStep reports whether a step asks for t, or for no ticket if t is zero. A ticket keeps its place if only the priority has changed.
func ticketMatchesStep(t ticket, s *step) bool {
	return t.Limit == s.Ticket.Limit && t.Key == s.Ticket.Key
}

// release gives up a step's ticket, if it has one. The keeper commits that at once, whatever the other branches do.
func (tc *ticketChanges) release(t ticket) {
	if t.ID == "" {
		return
	}
	tc.activation.locked(func() {
		if requested, ok := tc.requested[t.Call]; ok {
			tc.released = withKey(tc.released, requested.ID, true)
			delete(tc.requested, t.Call)
		}
		tc.released = withKey(tc.released, t.ID, true)
	})
	tc.activation.syncer.wake()
}

// replaceTicket gives a step the ticket that it asks for, or none, instead of old. A deploy may have changed its Ticket.
func (c *Context) replaceTicket(s *step, old ticket) {
	a := c.activation
	if a.tickets.release(old); s.Ticket == (Ticket{}) {
		c.stopIf(a.tickets.save()) // after a crash, the stored ticket would show that the step had not begun
		return
	}
	t := newTicket(runformat.Ticket(s.Ticket), s.checkpointName, a.now())
	t.MayHaveBegun = !c.cancelGuard.allowsCancel()
	a.locked(func() { a.tickets.requested = withKey(a.tickets.requested, t.Call, t) })
}

// awaitSlot parks the branch until changed is ready, or stops it. The ticket stands for the pending call.
func (c *Context) awaitSlot(s *step, changed <-chan struct{}) {
	a := c.activation
	s.state.Interrupted = s.state.Interrupted || !c.cancelGuard.allowsCancel() // the doubt must outlast a suspension
	a.locked(func() {
		a.calls.setLocked(s.checkpointName, s.state)
		a.tickets.awaitingSlots++
	})
	defer a.locked(func() { a.tickets.awaitingSlots-- })
	a.syncer.wake()
	if !c.parkFor(parkedInBackoff, changed, time.Time{}) {
		c.stop()
	}
}
