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
	// leaseRecheckInterval is the time between passes while a finished run keeps a slot because its step may still be running.
	leaseRecheckInterval = 250 * time.Millisecond
	// heartbeatInterval is how often passes store PassedAt if nothing else changes, so that Diagnose sees that passes still happen.
	heartbeatInterval = 30 * time.Second
	wakeTimerPath     = "wake"
)

// admissionPass holds the state of one pass, which frees the unused slots of a limit and assigns them to waiting tickets.
type admissionPass struct {
	*passLoop
	limit                  *limitState
	ticketsInFlightAtStart map[string]bool // the IDs of the tickets that earlier passes were still admitting when this one began
	now                    time.Time

	hasLimitChanged      bool                       // the limit in memory has changes that must be stored
	isLimitCommitted     bool                       // this pass has stored the limit
	needsImmediateRepeat bool                       // the pass stopped choosing tickets at a bad index entry, so slots may still be free
	reachedMaxAdmissions bool                       // the pass stopped choosing tickets at maxAdmissionsPerPass, so slots may still be free
	runsToReindex        []string                   // the IDs of the runs whose index entries are outdated or malformed
	needsLeaseRecheck    bool                       // a finished run keeps a slot until its lease ends
	ticketsToAdmitByRun  map[string]map[string]bool // run ID -> ticket ID -> whether the ticket counts against a rate
	runsWithIdleSlots    []string                   // the IDs of the runs that hold slots for steps which cannot execute soon
}

// run performs the pass. After an error, p.limit may have changes that were not stored, and must not be used again.
func (p *admissionPass) run(ctx context.Context) error {
	anyOthers := wait.StartAsync(func() ([]bson.Raw, error) {
		return p.limits.runStore.Find(ctx, waiterFilter{limitName: p.limit.ID}.otherTicketsQuery(1))
	})
	runs, readErr := p.limits.readRunsOfHolders(ctx, p.limit.Holders)
	others, err := anyOthers()
	if err = errors.Join(readErr, err); err != nil {
		return err
	}
	// Starts are recorded at p.now, so set it after reading the runs. With an earlier time, they would stop counting against a rate too soon.
	p.now = p.limits.now()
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

// commitAndAdmit commits the limit, and admits the chosen tickets only if that succeeds. If two passes choose different tickets for the
// last slot, one commit conflicts, so only one ticket is admitted. To save time, the runs are loaded during the commit.
func (p *admissionPass) commitAndAdmit(ctx context.Context, u *limitUsage) (err error) {
	decided := make(chan struct{})
	defer close(decided)
	for run, isRated := range p.ticketsToAdmitByRun {
		p.admitInBackground(ctx, run, isRated, func() bool { <-decided; return err == nil })
	}
	return p.commitLimit(ctx, u)
}

// expireStarts drops the starts that no longer count against a rate. That needs no commit, because the next pass can drop them again. But
// if withoutExpired moves a future start back to now, that must be stored, or each pass would move it again and delay its expiry.
func (p *admissionPass) expireStarts() {
	current := func(s startCountsByTime, q Quota) startCountsByTime {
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

// reconcileHoldersWithRuns frees the slots whose tickets are gone, records the starts of work, and notes which runs need an update. Runs do
// not release slots themselves, because a crash just before the release would leak the slot. A terminated run keeps its slots while it is
// leased, or another step could start while the run's step is still executing.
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
			if !p.ticketsInFlightAtStart[h.Ticket] { // an earlier pass chose the ticket but has not admitted it, so this pass tries again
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
	l.deriveHeader()
	_, err = p.limits.limitStore.Commit(ctx, l, ch)
	p.isLimitCommitted = err == nil
	return err
}

// nextWakeTime returns when the limit's timer must start the next pass, or zero if no timer is needed. Two events free a slot without a
// nudge: a start stops counting against a rate, or the lease of a finished run ends.
func (p *admissionPass) nextWakeTime(ctx context.Context, u *limitUsage) (time.Time, error) {
	at, stored := u.nextRateRefillTime(), p.limit.WakeAt
	if !at.IsZero() && !at.Equal(stored) {
		if hasWaiters, err := p.limits.hasWaiters(ctx, p.limit.ID); err != nil {
			return at, err
		} else if !hasWaiters { // no timer is needed, because the next new ticket nudges the limit
			at = time.Time{}
		}
	}
	if p.needsLeaseRecheck {
		at = wait.EarlierDeadline(at, p.now.Add(leaseRecheckInterval).Truncate(time.Millisecond))
		if stored.After(p.now) {
			at = wait.EarlierDeadline(at, stored)
		}
	}
	return at, nil
}

// revokeIdleSlotsAndReindex takes back the slots of steps that cannot execute soon, and rewrites the index entries of p.runsToReindex.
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
