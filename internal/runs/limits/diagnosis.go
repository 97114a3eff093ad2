package limits

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
)

// This file decides which limits need an operator's attention. The web monitor and the mongostore CLI both display the findings.

const (
	// LongWaitAfter is how long a ticket may wait before Diagnose reports its key as a problem.
	LongWaitAfter = 15 * time.Minute
	// passOverdueAfter is how long tickets may wait without a pass before Diagnose reports that no engine serves their limit. It must
	// exceed heartbeatInterval, because a healthy limit's PassedAt can be that old.
	passOverdueAfter = 2 * time.Minute
)

// FindingKind says what is wrong with a limit.
type FindingKind int

// The kinds of findings.
const (
	Damaged      FindingKind = iota // the stored limit is invalid, and needs Repair
	Undeclared                      // the limit has no quotas, because Repair could not recover them
	Unstored                        // runs wait for a limit that no engine has stored
	Unserved                        // runs wait, and no engine has made a pass lately
	QuotaStopped                    // runs wait for a quota that admits nothing
	LongWait                        // the runs of a key have waited for over LongWaitAfter
	IdleSlots                       // paused, blocked or dead-lettered runs hold slots, and no LongWait finding lists them
)

// Finding is one observation about a limit. It needs an operator if IsProblem is set, and is only informational otherwise.
type Finding struct {
	Kind      FindingKind
	IsProblem bool
	Report    *Report      // the limit concerned; if Kind is Unstored, only its Name is set
	KeyUse                 // the key concerned, if Kind is LongWait or QuotaStopped; Key is empty if the total quota admits nothing
	Idle      []IdleHolder // the runs that hold slots without using them, if Kind is IdleSlots or LongWait
	Run       string       // the ID of one waiting run, if Kind is Unstored
}

// Diagnosis is the result of Diagnose.
type Diagnosis struct {
	HasLimits bool      // an engine has declared a limit for the queue at some time
	Findings  []Finding // grouped by limit; within a limit, the longest waits come first
	Capped    []string  // the names of the limits that have too many waiting runs to count them all
	IsPartial bool      // there are more limits than were checked
}

// Diagnose checks up to maxLimits limits, or all if that is 0. After an error, it also returns the findings so far.
// If the queue has never had a limit, it needs no privilege on the limits' collections.
func (s *Set) Diagnose(ctx context.Context, now time.Time, maxLimits int) (d Diagnosis, err error) {
	var stored map[string]string
	d.HasLimits, err = s.Exists(ctx)
	if d.HasLimits {
		stored, err = s.readLimitStatuses(ctx)
	}
	if err != nil {
		return d, err
	}
	names := slices.Sorted(maps.Keys(stored))
	d.IsPartial = maxLimits > 0 && len(names) > maxLimits
	if d.IsPartial {
		names = names[:maxLimits]
	}
	for _, name := range names {
		var idle []IdleHolder
		r, err := s.Report(ctx, name)
		if err == nil && r.Holders > 0 {
			idle, err = s.IdleHolders(ctx, name)
		}
		if errors.Is(err, mongostore.ErrNotFound) { // the limit was deleted after it was listed
			continue
		} else if err != nil {
			return d, err
		}
		d.Findings = append(d.Findings, r.diagnose(idle, now)...)
		if r.IsCapped {
			d.Capped = append(d.Capped, name)
		}
	}
	unstored, err := s.findUnstoredLimits(ctx, stored, now)
	d.Findings = append(d.Findings, unstored...)
	return d, err
}

func (r *Report) diagnose(idle []IdleHolder, now time.Time) (all []Finding) {
	switch {
	case r.Err != nil:
		return []Finding{{Kind: Damaged, IsProblem: true, Report: r}}
	case r.Declared == nil: // missing quotas are harmless if no run waits, because the application may no longer use the limit
		return []Finding{{Kind: Undeclared, IsProblem: r.Waiting > 0, Report: r}}
	case r.hasWaiterOlderThan(passOverdueAfter, now) && now.Sub(r.PassedAt) > passOverdueAfter:
		all = append(all, Finding{Kind: Unserved, IsProblem: true, Report: r})
	}
	keys := slices.DeleteFunc(slices.Clone(r.Keys), func(k KeyUse) bool { return k.Waiting == 0 })
	slices.SortStableFunc(keys, func(a, b KeyUse) int { return a.WaitingSince.Compare(b.WaitingSince) })
	if r.Quota.Concurrency < 0 && r.Waiting > 0 {
		keys = []KeyUse{{Use: r.Use}} // the total quota admits nothing, so report it once instead of every key
	}
	isReported := map[IdleHolder]bool{}
	for _, k := range keys {
		switch isLong := k.hasWaiterOlderThan(LongWaitAfter, now); {
		case k.Quota.Concurrency < 0:
			all = append(all, Finding{Kind: QuotaStopped, IsProblem: isLong, Report: r, KeyUse: k})
		case isLong:
			f := Finding{Kind: LongWait, IsProblem: true, Report: r, KeyUse: k, Idle: r.idleHoldersBlockingKey(k, idle)}
			for _, h := range f.Idle {
				isReported[h] = true
			}
			all = append(all, f)
		}
	}
	return append(all, r.diagnoseIdleHolders(idle, isReported)...)
}

func (u Use) hasWaiterOlderThan(d time.Duration, now time.Time) bool {
	return u.Waiting > 0 && now.Sub(u.WaitingSince) > d
}

// isFullWithWaiters reports whether tickets wait for this quota, and the given number of holders uses up its Concurrency.
func (u Use) isFullWithWaiters(holders int) bool {
	return u.Waiting > 0 && u.Quota.Concurrency > 0 && holders >= u.Quota.Concurrency
}

// idleHoldersBlockingKey returns the idle holders that keep the runs of k waiting: those of the same key if the key's quota is full, or
// else all of them if the total quota is full.
func (r *Report) idleHoldersBlockingKey(k KeyUse, idle []IdleHolder) (blocking []IdleHolder) {
	switch {
	case k.isFullWithWaiters(k.Holders):
		for _, h := range idle {
			if h.Key == k.Key {
				blocking = append(blocking, h)
			}
		}
	case r.isFullWithWaiters(r.Holders):
		return idle
	}
	return blocking
}

// diagnoseIdleHolders returns findings for the idle holders that no other finding has reported. Idle holders are a problem only if they
// take all slots of a quota for which tickets wait, as two paused runs do under a Concurrency of 2.
func (r *Report) diagnoseIdleHolders(idle []IdleHolder, isReported map[IdleHolder]bool) (all []Finding) {
	counts := map[string]int{}
	isFilled := map[string]bool{}
	for _, h := range idle {
		counts[h.Key]++
	}
	for _, k := range r.Keys {
		isFilled[k.Key] = r.isFullWithWaiters(len(idle)) || k.isFullWithWaiters(counts[k.Key])
	}
	for _, isProblem := range []bool{true, false} {
		holders := slices.DeleteFunc(slices.Clone(idle), func(h IdleHolder) bool { return isReported[h] || isFilled[h.Key] != isProblem })
		if len(holders) > 0 {
			all = append(all, Finding{Kind: IdleSlots, IsProblem: isProblem, Report: r, Idle: holders})
		}
	}
	return all
}

// Cause returns why the run is idle: "paused", "dead-lettered" or "blocked". If several apply, it returns the one to resolve first.
func (h IdleHolder) Cause() string {
	switch {
	case h.IsPaused:
		return "paused"
	case h.IsDead:
		return "dead-lettered"
	}
	return "blocked"
}
