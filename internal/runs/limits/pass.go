package limits

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const (
	// leaseRecheckInterval is the time between passes while a finished run keeps a slot because its step may still be running.
	leaseRecheckInterval = 250 * time.Millisecond
	// heartbeatInterval is how often passes store PassedAt if nothing else changes, so that Diagnose sees that passes still happen.
	heartbeatInterval = 30 * time.Second
	wakeTimerPath     = "wake"
)

// admissionPass holds the state of one pass, which frees the unused slots of a limit and assigns them to waiting tickets.
//
// Under a rate of 10 a minute, a run counts as one of the 10 as soon as a pass admits it. The run stops counting one minute after a pass
// has seen that its work has begun. If the minute began at admission instead, the limit would keep admitting 10 runs a minute while all
// workers are busy. Those runs would later all begin at once, far above the rate.
type admissionPass struct {
	*passLoop
	limit                  *limitState
	ticketsInFlightAtStart map[string]bool // the IDs of the tickets that earlier passes were still admitting when this one began
	released               []holder        // the holders whose tickets this process had removed when this pass began
	now                    time.Time
	records                recordStore
	wereFull               fullKeys

	hasLimitChanged      bool                       // the limit in memory has changes that must be stored
	isLimitCommitted     bool                       // this pass has stored the limit
	needsImmediateRepeat bool                       // the pass has split the limit, made space in its document, or met a bad index entry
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
	recordsErr := p.reconcileRecords(ctx)
	runs, readErr := p.limits.readRunsOfHolders(ctx, p.limit.Holders)
	others, err := anyOthers()
	if err = errors.Join(recordsErr, readErr, err); err != nil {
		return err
	}
	// Starts are recorded at p.now, so set it after reading the runs. With an earlier time, they would stop counting against a rate too soon.
	p.now = p.limits.now()
	p.expireStarts()
	if err := p.recordStarts(ctx, p.reconcileHoldersWithRuns(runs)); err != nil {
		return err
	}
	c := &ticketChooser{runStore: p.limits.runStore, limit: p.limit, usage: newLimitUsage(p.limit, p.now), now: p.now}
	c.needsOtherTicketsIndex = len(others) > 0
	c.admissionsInFlight = len(p.ticketsInFlightAtStart)
	if err := p.chooseNewHolders(ctx, c); err != nil {
		return err
	}
	movable, mustMove := p.planMove(runs, c.usage)
	if err := p.commitAndAdmit(ctx, c.usage); err != nil {
		return err
	}
	if mustMove {
		if err := p.moveToRecords(ctx, movable); err != nil {
			return err
		}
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

// expireStarts drops the starts that are too old for any rate. That alone needs no commit, because the next pass can drop them again.
//
// A commit is needed if compacted has moved a start that is dated in the future back to now. Otherwise each pass would move that start to
// its own current time, and the start would keep counting against the rate.
func (p *admissionPass) expireStarts() {
	current := func(s startCountsByTime, q Quota, longest time.Duration) startCountsByTime {
		kept := s.compacted(p.now, q, longest)
		p.hasLimitChanged = p.hasLimitChanged || len(kept) > 0 && kept.latestTime() != s.latestTime()
		return kept
	}
	l := p.limit
	l.Starts = current(l.Starts, l.totalQuota(), l.LongestPer.Total)
	for key, s := range l.KeyStarts {
		l.KeyStarts[key] = current(s, l.quotaOfKey(key), l.LongestPer.PerKey)
		if len(l.KeyStarts[key]) == 0 {
			delete(l.KeyStarts, key)
		}
	}
}

// reconcileHoldersWithRuns frees the slots whose tickets are gone, and notes which runs need an update. It returns the holders whose starts
// must be recorded. A run only removes its ticket, and never updates the limit itself. If it had to make that second write, a crash between
// the two would leak the slot.
func (p *admissionPass) reconcileHoldersWithRuns(runs map[string]runState) (begun []holder) {
	l := p.limit
	limitsConcurrency := p.limit.mayLimitConcurrency()
	var kept []holder
	for _, h := range l.Holders {
		r := runs[h.Run]
		state := r.ticketStates[h.Ticket]
		isGone := r.hasReleased(h)
		isWaiting := state == runformat.TicketWaiting
		h.IsKeyRated = h.IsRated && (h.IsKeyRated || l.quotaOfKey(h.Key).Rate > 0)
		if h.IsRated && (isGone || state == runformat.TicketBegun) {
			begun = append(begun, h)
			h.IsRated = false
			h.IsKeyRated = false
			p.hasLimitChanged = true
		}
		switch {
		case isGone, !limitsConcurrency && !isWaiting && !h.IsRated:
			p.hasLimitChanged = true
			continue
		case !isWaiting:
			p.planRelease(h, r)
		case !p.ticketsInFlightAtStart[h.Ticket]: // an earlier pass chose the ticket but has not admitted it, so this pass tries again
			p.planAdmission(h)
		}
		kept = append(kept, h)
	}
	l.Holders = kept
	return begun
}

// planRelease arranges for the slot of h to be freed if its run has no further use for it. If the run has finished, a later pass checks
// whether its lease has ended. If the run cannot execute steps soon, this pass revokes the slot.
func (p *admissionPass) planRelease(h holder, r runState) {
	if r.isFinished() {
		p.needsLeaseRecheck = true
	} else if !r.needsSlot(h) {
		p.runsWithIdleSlots = append(p.runsWithIdleSlots, h.Run)
	}
}

// recordStarts adds a start for each holder in begun to the limit's document. If a key's earlier starts are in a record, recordStarts first
// copies them into the document. Otherwise they would be lost when moveToRecords overwrites that record with the document's starts.
func (p *admissionPass) recordStarts(ctx context.Context, begun []holder) error {
	l := p.limit
	var keys []string
	for _, h := range begun {
		if l.LongestPer.Total > 0 {
			l.Starts = l.Starts.add(CostOf(h.Ticket), p.now, cmp.Or(l.totalQuota().Per, l.LongestPer.Total))
		}
		if h.IsKeyRated {
			keys = append(keys, h.Key)
		}
	}
	recorded, err := p.records.readStarts(ctx, keys)
	for key, s := range recorded {
		l.KeyStarts = setInMap(l.KeyStarts, key, s)
	}
	for _, h := range begun {
		per := cmp.Or(l.quotaOfKey(h.Key).Per, l.LongestPer.PerKey)
		if h.IsKeyRated {
			l.KeyStarts = setInMap(l.KeyStarts, h.Key, l.KeyStarts[h.Key].add(CostOf(h.Ticket), p.now, per))
		}
	}
	return err
}

func (p *admissionPass) planAdmission(h holder) {
	p.ticketsToAdmitByRun = setInMap(p.ticketsToAdmitByRun, h.Run, setInMap(p.ticketsToAdmitByRun[h.Run], h.Ticket, h.IsRated))
}

func (p *admissionPass) chooseNewHolders(ctx context.Context, c *ticketChooser) error {
	c.ticketHasSlot = make(map[string]bool, len(p.limit.Holders))
	for _, h := range p.limit.Holders {
		c.ticketHasSlot[h.Ticket] = true
	}
	c.usage.records = p.records
	stillFull, err := c.usage.addRecordsBeforeChoice(ctx, p.wereFull)
	if err == nil {
		c.paused, err = p.findPausedWaiters(ctx)
	}
	if err == nil {
		err = c.chooseTickets(ctx)
	}
	if err != nil && !errors.Is(err, errBadIndexEntry) {
		return err
	}
	p.fullKeys.Store(p.limit.ID, c.usage.fullKeysAmong(append(stillFull, c.keysLeftWaiting()...)))
	for _, h := range c.newHolders {
		p.planAdmission(h)
	}
	for _, id := range c.runsWithMalformedEntry {
		p.limits.cfg.OnDamaged(&mongostore.DamagedError{ExecutionID: id, Field: "tickets", Reason: "has a malformed entry"})
	}
	p.runsToReindex = slices.Concat(c.finishedRunsInIndex, c.runsWithMalformedEntry)
	p.limit.Holders = append(p.limit.Holders, c.newHolders...)
	p.hasLimitChanged = p.hasLimitChanged || len(c.newHolders) > 0
	p.needsImmediateRepeat = err != nil
	p.reachedMaxAdmissions = len(c.newHolders)+c.admissionsInFlight >= maxAdmissionsPerPass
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
	l.WakeAt = wakeAt
	l.PassedAt = p.now
	l.Stamp = max(l.Stamp+1, p.now.UnixMicro())
	l.deriveHeader()
	_, err = p.limits.limitStore.Commit(ctx, l, ch)
	p.isLimitCommitted = err == nil
	return err
}

// nextWakeTime returns when the limit's timer must start the next pass, or zero if no timer is needed. Two events free a slot without a
// nudge: a start stops counting against a rate, or the lease of a finished run ends.
func (p *admissionPass) nextWakeTime(ctx context.Context, u *limitUsage) (time.Time, error) {
	at := u.nextRateRefillTime()
	stored := p.limit.WakeAt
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
			errs[i] = p.runUpdater.Admit(ctx, run, nil, func() bool { return true })
			if !errors.Is(errs[i], mongostore.ErrTooLarge) {
				_, errs[i] = p.handleRunUpdateError(ctx, run, errs[i])
			}
		}
	})
	return cmp.Or(errs...)
}
