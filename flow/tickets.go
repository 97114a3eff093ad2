package flow

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This section changes a run's tickets. Each change replaces r.Tickets with a new slice, because copies of the run may share the old one.

type ticket = runformat.IssuedTicket

func newTicket(t runformat.Ticket, call string, now time.Time) ticket {
	return ticket{ID: limits.WithCost(limits.NewTicketID(now), t.Cost), Call: call, Ticket: t, State: runformat.TicketWaiting}
}

func isStepTicket(t ticket) bool { return t.Call != "" }

func isAdmittedStepTicket(t ticket) bool { return isStepTicket(t) && !t.IsWaiting() }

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
	r.Tickets = []ticket{own}
	r.Status = runformat.Waiting
	r.Outcome = ""
	r.ActivePath = own.CallName()
}

// admit gives slots to waiting tickets, and wakes the run. The keys of the map isRated are the IDs of the tickets to admit. Each value says
// whether a rate limit counts that ticket.
func (r *run) admit(ch *mongostore.Changes, isRated map[string]bool, now time.Time) {
	r.Tickets = append([]ticket{}, r.Tickets...)
	// An older finished run may still have waiting tickets. They would block their limit, because a pass stops at such a ticket.
	if runformat.IsFinished(r.Status) {
		r.dropTickets(ticket.IsWaiting)
	}
	admitsAny := false
	for i, t := range r.Tickets {
		if rated, isGranted := isRated[t.ID]; isGranted && t.IsWaiting() {
			r.Tickets[i].State = runformat.TicketAdmitted
			r.Tickets[i].IsRated = rated
			admitsAny = true
		}
	}
	if admitsAny {
		r.startDeadline(now)
		r.forceWake(ch)
	}
}

// revokeStepSlots takes the slots from the steps of an idle run, and gives them new waiting tickets.
func (r *run) revokeStepSlots(now time.Time) {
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
		name := t.CallName()
		since := limits.IssuedAt(t.ID)
		if i, ok := indexByName[name]; !ok {
			indexByName = withKey(indexByName, name, len(pending))
			pending = append(pending, Pending{Name: name, Since: since})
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

// ticketChanges holds what an activation has done to the run's tickets. It holds changes instead of a copy, because a limit may admit
// tickets at the same time, and a commit must not overwrite that. activation.stateMu guards the fields.
type ticketChanges struct {
	activation             *activation
	requestedByCall        map[string]ticket // the new tickets of steps, by checkpoint name; they may not be stored yet
	releasedIDs, begunIDs  map[string]bool   // the IDs of the released tickets, and of those whose work has begun
	reachedStepsWithTicket map[string]bool   // the steps with a Ticket that the replay has reached
	branchesAwaitingSlots  int               // the branches that are parked for a slot

	storedByCall    map[string]ticket // a cache of the run's tickets by checkpoint name; storedAtVersion is the version that they come from
	storedAtVersion int64
}

// applyLocked writes the activation's changes into the tickets of r.
func (tc *ticketChanges) applyLocked(r *run) {
	if len(r.Tickets)+len(tc.requestedByCall) == 0 {
		return
	}
	r.dropTickets(func(t ticket) bool {
		return tc.releasedIDs[t.ID] || isStepTicket(t) && tc.activation.history.Get(t.Call) != nil
	})
	missing := maps.Clone(tc.requestedByCall)
	maps.DeleteFunc(missing, func(call string, _ ticket) bool { return tc.activation.history.Get(call) != nil })
	for i, t := range r.Tickets {
		delete(missing, t.Call)
		if tc.begunIDs[t.ID] {
			r.Tickets[i].State = runformat.TicketBegun
		}
	}
	r.Tickets = slices.AppendSeq(r.Tickets, maps.Values(missing))
}

// newerCodeGracePeriod is how long a run may be blocked for lack of newer code before it counts as failing, and its steps lose their
// tickets. During a deploy, an engine with the new code takes the run sooner than that.
const newerCodeGracePeriod = time.Minute

// dropUnusedLocked removes the tickets of steps that the function no longer reaches, which would otherwise hold slots forever.
func (tc *ticketChanges) dropUnusedLocked(r *run, hasEnded bool) {
	a := tc.activation
	bug, _ := a.failure.(*bugError)
	blocked := a.initial.Blocked
	if bug != nil && bug.needsNewerCode && (!blocked.Pending || a.now().Sub(blocked.Since) < newerCodeGracePeriod) {
		return
	}
	isReplayComplete := a.failure == nil
	r.dropTickets(func(t ticket) bool {
		return isStepTicket(t) && (hasEnded || isReplayComplete && !tc.reachedStepsWithTicket[t.Call])
	})
}

// save commits the changes to the tickets, unless the stored run already has them.
func (tc *ticketChanges) save() error {
	return tc.activation.view.commitIf(func(r *run) bool {
		before := r.Tickets
		tc.activation.locked(func() { tc.applyLocked(r) })
		return !slices.Equal(before, r.Tickets)
	})
}

// markBegun notes that the work of a rate-limited ticket begins now, and commits that in the background. Waiting for a slow commit could
// delay the work into the rate limit's next period, and that period would then have too many starts.
func (tc *ticketChanges) markBegun(t ticket) {
	if t.IsRated && t.State != runformat.TicketBegun {
		tc.activation.locked(func() { tc.begunIDs = withKey(tc.begunIDs, t.ID, true) })
		tc.activation.syncer.wake()
	}
}

// beginActivation updates a run's tickets before its function is called, and makes sure that this engine assigns the slots of limits.
func (tc *ticketChanges) beginActivation() {
	a := tc.activation
	_ = a.startServingLimits() // it fails only for a queue whose name is too long to have limits
	own, _ := a.initial.OwnTicket()
	if a.checkRegistrations() == nil {
		tc.markBegun(own)
	}
	if slices.ContainsFunc(a.initial.Tickets, isStepTicket) { // the syncer frees any slot that a completed step has kept after a crash
		a.syncer.wake()
	}
}

// validateAndNoteStepTicket checks a step's Ticket, and notes that the function still reaches the step, so that its ticket is kept.
func (tc *ticketChanges) validateAndNoteStepTicket(c *Context, s *step) {
	if s.Ticket == (Ticket{}) {
		return
	}
	a := c.activation
	c.blockIfInvalid("step "+s.name, a.validateTicket("StepOptions.Ticket", s.Ticket))
	// Reject a limit in which the run or an ancestor holds a slot. Such runs could take all its slots, and their steps would wait forever.
	if slices.Contains(a.initial.heldLimits(a.name), limitNameWithQueue(a.name, s.Ticket.Limit)) {
		reason := fmt.Sprintf("must not be %q, in which the run or an ancestor holds a slot", s.Ticket.Limit)
		c.blockIfInvalid("step "+s.name, invalid("StepOptions.Ticket.Limit", reason))
	}
	a.locked(func() { tc.reachedStepsWithTicket = withKey(tc.reachedStepsWithTicket, s.checkpointName, true) })
}

// checkStoredTicket returns a bugError if this engine lacks the limit in an open action's record, and so could not undo the action.
func (a *activation) checkStoredTicket(record *checkpoint) error {
	limit := record.Ticket.Limit
	if _, isDeclared := a.declaredQuotas[limit]; isDeclared || limit == "" {
		return nil
	}
	const format = "the open %q has a ticket for the limit %q, which is not declared in this engine\n" +
		"Keep the limit in Options.Limits until these runs have finished, because the undo needs it."
	return &bugError{message: fmt.Sprintf(format, record.Name, limit), needsNewerCode: true}
}

// ticketOf returns the step's ticket in r or in a newer version of the run. It returns the zero ticket if the step has none.
func (tc *ticketChanges) ticketOf(r *run, s *step) ticket {
	if r.Tickets == nil && s.Ticket == (Ticket{}) {
		return ticket{}
	}
	tc.activation.stateMu.Lock()
	defer tc.activation.stateMu.Unlock()
	if r.Version > tc.storedAtVersion {
		tc.storedByCall = make(map[string]ticket, len(r.Tickets))
		tc.storedAtVersion = r.Version
		for _, t := range r.Tickets {
			tc.storedByCall[t.Call] = t
		}
	}
	if t, ok := tc.storedByCall[s.checkpointName]; ok && !tc.releasedIDs[t.ID] {
		return t
	}
	return tc.requestedByCall[s.checkpointName]
}

// provesStepHasNotBegun reports whether the step has been waiting for its slot, so that no crashed process can have begun it.
func provesStepHasNotBegun(t ticket, s *step) bool {
	return t.IsWaiting() && !t.MayHaveBegun && !s.state.Interrupted
}

// ticketMatchesStep reports whether t has the step's limit and key, and at least its cost. It ignores the priority, so a waiting step keeps
// its place in the queue if a deploy changes only the priority.
func ticketMatchesStep(t ticket, s *step) bool {
	return t.Limit == s.Ticket.Limit && t.Key == s.Ticket.Key && limits.CostOf(t.ID) >= s.Ticket.Cost
}

// release frees the slot of t or ends its wait, unless t is zero. The syncer commits that at once, so that freeing the slot need not wait
// for a slow branch.
func (tc *ticketChanges) release(t ticket) {
	if t.ID == "" {
		return
	}
	tc.activation.locked(func() {
		if requested, ok := tc.requestedByCall[t.Call]; ok {
			tc.releasedIDs = withKey(tc.releasedIDs, requested.ID, true)
			delete(tc.requestedByCall, t.Call)
		}
		tc.releasedIDs = withKey(tc.releasedIDs, t.ID, true)
	})
	tc.activation.syncer.wake()
}

// replaceTicket releases the step's old ticket, and requests the ticket in the step's options, if any. The old ticket is zero unless a
// deploy has changed those options.
func (tc *ticketChanges) replaceTicket(c *Context, s *step, old ticket) {
	a := c.activation
	tc.release(old)
	if s.Ticket == (Ticket{}) {
		c.stopIf(tc.save()) // commit the release first: after a crash, a ticket that still waits would suggest that the step never began
		return
	}
	t := newTicket(runformat.Ticket(s.Ticket), s.checkpointName, a.now())
	t.MayHaveBegun = !c.cancelGuard.allowsCancel()
	a.locked(func() { tc.requestedByCall = withKey(tc.requestedByCall, t.Call, t) })
}

// awaitSlot parks the branch until the channel changed is closed or the branch must stop. The ticket records the wait, so no pending call
// is needed.
func (tc *ticketChanges) awaitSlot(c *Context, s *step, changed <-chan struct{}) {
	a := c.activation
	// If a crashed process may have begun the step, record that. Otherwise a later activation could cancel the step and hide its effect.
	s.state.Interrupted = s.state.Interrupted || !c.cancelGuard.allowsCancel()
	a.locked(func() {
		a.calls.setLocked(s.checkpointName, s.state)
		tc.branchesAwaitingSlots++
	})
	defer a.locked(func() { tc.branchesAwaitingSlots-- })
	a.syncer.wake()
	if !c.park(parkedForBackoffOrSlot, changed, time.Time{}) {
		c.stop()
	}
}
