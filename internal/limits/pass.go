package limits

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
	"github.com/execstore/mongostore/internal/wait"
)

const (
	// leaseRecheckInterval is how soon a pass looks again at a finished run whose steps may still be running.
	leaseRecheckInterval = 250 * time.Millisecond
	// heartbeatInterval is how old limit.PassedAt may get before a pass that changes nothing else commits it.
	heartbeatInterval = 30 * time.Second
	wakeTimerPath     = "wake"
)

// admissionPass is one update of a declared limit, and of the runs that it concerns.
type admissionPass struct {
	*passLoop
	limit                  *limitState
	ticketsInFlightAtStart map[string]bool // the tickets whose admissions were in flight when the pass began
	now                    time.Time

	hasLimitChanged      bool                       // the limit differs from the stored one
	isLimitCommitted     bool                       // and has been committed
	needsImmediateRepeat bool                       // another pass could admit more at once
	reachedMaxAdmissions bool                       // another pass could admit more once fewer admissions are in flight
	runsToReindex        []string                   // runs whose index entries must be rewritten
	needsLeaseRecheck    bool                       // a finished run keeps a slot until its lease ends
	ticketsToAdmitByRun  map[string]map[string]bool // by run and ticket: whether a rate counts the ticket
	runsWithIdleSlots    []string                   // they have slots for steps that no activation will execute soon
}

// run performs the pass. After an error, the limit in memory is unusable.
func (p *admissionPass) run(ctx context.Context) error {
	anyOthers := wait.StartAsync(func() ([]bson.Raw, error) {
		return p.limits.runStore.Find(ctx, waiterFilter{limitName: p.limit.ID}.otherTicketsQuery(1))
	})
	runs, readErr := p.limits.readRunsOfHolders(ctx, p.limit.Holders)
	others, err := anyOthers()
	if err = errors.Join(readErr, err); err != nil {
		return err
	}
	p.now = p.limits.now() // after the read, so that the work of a begun ticket began before now
	p.expireStarts()
	p.reconcileHoldersWithRuns(runs)
	c := &ticketChooser{runStore: p.limits.runStore, limit: p.limit, usage: newLimitUsage(p.limit), now: p.now}
	c.needsOtherTicketsIndex, c.admissionsInFlight = len(others) > 0, len(p.ticketsInFlightAtStart)
	if err := p.chooseNewHolders(ctx, c); err != nil {
		return err
	}
	if err := p.commitAndAdmit(ctx, c.usage); err != nil {
		return err
	}
	return p.revokeIdleSlotsAndReindex(ctx)
}

// commitAndAdmit commits the limit while the chosen runs are loaded, and only then lets them be committed. A conflict
// discards the choice.
func (p *admissionPass) commitAndAdmit(ctx context.Context, u *limitUsage) (err error) {
	decided := make(chan struct{})
	defer close(decided)
	for run, isRated := range p.ticketsToAdmitByRun {
		p.admitInBackground(ctx, run, isRated, func() bool { <-decided; return err == nil })
	}
	return p.commitLimit(ctx, u)
}

// expireStarts forgets the starts that no longer count. That alone needs no commit, but a lowered time does.
func (p *admissionPass) expireStarts() {
	current := func(s startHistory, q Quota) startHistory {
		kept := s.withoutExpired(p.now, q)
		p.hasLimitChanged = p.hasLimitChanged || len(kept) > 0 && kept[len(kept)-1] != s[len(s)-1]
		return kept
	}
	l := p.limit
	l.Starts = current(l.Starts, l.totalQuota())
	for key, s := range l.KeyStarts {
		if l.KeyStarts[key] = current(s, l.quotaOfKey(key)); len(l.KeyStarts[key]) == 0 {
			delete(l.KeyStarts, key)
		}
	}
}

// reconcileHoldersWithRuns drops the holders that no longer count. There is no release message: a slot is free once its ticket is gone.
func (p *admissionPass) reconcileHoldersWithRuns(runs map[string]runState) {
	l, limitsConcurrency := p.limit, p.limit.mayLimitConcurrency()
	var kept []holder
	for _, h := range l.Holders {
		r := runs[h.Run]
		state, exists := r.ticketStates[h.Ticket]
		isWaiting := state == runformat.TicketWaiting
		isGone := !exists || r.isFinished() && (isWaiting || !r.isLeased)
		if h.IsRated && (isGone || state == runformat.TicketBegun) {
			p.recordStart(h.Key)
			h.IsRated, p.hasLimitChanged = false, true
		}
		switch {
		case isGone, !limitsConcurrency && !isWaiting && !h.IsRated:
			p.hasLimitChanged = true
			continue
		case isWaiting:
			if !p.ticketsInFlightAtStart[h.Ticket] { // the pass that chose it has failed, or is slow
				p.planAdmission(h)
			}
		case r.isFinished():
			p.needsLeaseRecheck = true
		case h.Ticket != r.runLevelTicketID && !r.isLeased && r.cannotRunStepsSoon():
			p.runsWithIdleSlots = append(p.runsWithIdleSlots, h.Run)
		}
		kept = append(kept, h)
	}
	l.Holders = kept
}

func (p *admissionPass) recordStart(key string) {
	l := p.limit
	if total := l.totalQuota(); total.Rate > 0 {
		l.Starts = l.Starts.add(p.now, total.Per)
	}
	if q := l.quotaOfKey(key); q.Rate > 0 {
		l.KeyStarts = setInMap(l.KeyStarts, key, l.KeyStarts[key].add(p.now, q.Per))
	}
}

func (p *admissionPass) planAdmission(h holder) {
	p.ticketsToAdmitByRun = setInMap(p.ticketsToAdmitByRun, h.Run, setInMap(p.ticketsToAdmitByRun[h.Run], h.Ticket, h.IsRated))
}

func (p *admissionPass) chooseNewHolders(ctx context.Context, c *ticketChooser) error {
	c.ticketHasSlot = make(map[string]bool, len(p.limit.Holders))
	for _, h := range p.limit.Holders {
		c.ticketHasSlot[h.Ticket] = true
	}
	err := c.chooseTickets(ctx)
	if err != nil && !errors.Is(err, errBadIndexEntry) {
		return err
	}
	for _, h := range c.newHolders {
		p.planAdmission(h)
	}
	for _, id := range c.runsWithMalformedEntry {
		p.limits.cfg.OnDamaged(&mongostore.DamagedError{ExecutionID: id, Field: "tickets", Reason: "has a malformed entry"})
	}
	p.runsToReindex = slices.Concat(c.finishedRunsInIndex, c.runsWithMalformedEntry)
	if c.usage.isDocumentFull() && c.usage.freeSlotsInTotal() > 0 {
		p.limits.log.Warn("flow: tickets wait because a limit has too many holders, or too many keys with recent starts", "limit", p.limit.ID)
	}
	p.limit.Holders = append(p.limit.Holders, c.newHolders...)
	p.hasLimitChanged = p.hasLimitChanged || len(c.newHolders) > 0
	p.needsImmediateRepeat, p.reachedMaxAdmissions = err != nil, len(c.newHolders)+c.admissionsInFlight >= maxAdmissionsPerPass
	return nil
}

// commitLimit stores the limit and its timer, unless both are unchanged.
func (p *admissionPass) commitLimit(ctx context.Context, u *limitUsage) error {
	l := p.limit
	wakeAt, err := p.nextWakeTime(ctx, u)
	if err != nil {
		return err
	}
	var ch mongostore.Changes
	if !wakeAt.Equal(l.WakeAt) {
		ch.Timers = []mongostore.TimerOp{{Path: wakeTimerPath, FireAt: wakeAt, Cancel: wakeAt.IsZero()}}
	} else if !p.hasLimitChanged && p.now.Sub(l.PassedAt).Abs() < heartbeatInterval {
		return nil
	}
	l.WakeAt, l.PassedAt = wakeAt, p.now
	l.setStatus()
	_, err = p.limits.limitStore.Commit(ctx, l, ch)
	p.isLimitCommitted = err == nil
	return err
}

// nextWakeTime returns when a pass is needed although no nudge will ask for it, or zero.
func (p *admissionPass) nextWakeTime(ctx context.Context, u *limitUsage) (time.Time, error) {
	at, stored := u.nextRateRefillTime(), p.limit.WakeAt
	if !at.IsZero() && !at.Equal(stored) {
		if hasWaiters, err := p.limits.hasWaiters(ctx, p.limit.ID); err != nil {
			return at, err
		} else if !hasWaiters { // a new ticket brings a nudge
			at = time.Time{}
		}
	}
	if p.needsLeaseRecheck {
		at = earliestNonZero(at, p.now.Add(leaseRecheckInterval).Truncate(time.Millisecond))
		if stored.After(p.now) {
			at = earliestNonZero(at, stored)
		}
	}
	return at, nil
}

// revokeIdleSlotsAndReindex takes back idle slots, and rewrites bad index entries.
func (p *admissionPass) revokeIdleSlotsAndReindex(ctx context.Context) error {
	idle := slices.Compact(slices.Sorted(slices.Values(p.runsWithIdleSlots)))
	errs := make([]error, len(idle)+len(p.runsToReindex))
	wait.RunConcurrently(len(errs), func(i int) {
		if i < len(idle) {
			_, errs[i] = p.handleRunUpdateError(ctx, idle[i], p.runUpdater.Revoke(ctx, idle[i]))
		} else {
			run := p.runsToReindex[i-len(idle)]
			if errs[i] = p.runUpdater.Admit(ctx, run, nil, func() bool { return true }); !errors.Is(errs[i], mongostore.ErrTooLarge) {
				_, errs[i] = p.handleRunUpdateError(ctx, run, errs[i])
			}
		}
	})
	return cmp.Or(errs...)
}
