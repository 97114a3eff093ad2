package limits

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
)

// MaxCountedRuns is the maximum number of waiting runs that a Report reads from each of the two ticket indexes.
const MaxCountedRuns = 10_000

// Report describes a limit to an operator.
type Report struct {
	Name string
	// Err is a *mongostore.DamagedError if the limit admits nothing until it is repaired. Only the waiting tickets are then reported.
	Err error
	// Declared has the quotas that the program declares. It is nil if Err is set. It is also nil after a Repair that could not recover the
	// quotas, until an engine stores them again.
	Declared  *Quotas
	Overrides map[string]Quota // by key; the entry for "" replaces Declared.Total
	Use                        // the use of the total quota
	// IsCapped means that counting stopped at MaxCountedRuns. The uncounted tickets may be older, and may have keys that Keys lacks.
	IsCapped bool
	Keys     []KeyUse // the keys that are in use or overridden; those with the most holders and waiting tickets come first
	// HasMoreKeys means that the limit has too many keys to list. Keys still has those with holders, overrides or counted waiting tickets.
	HasMoreKeys bool
	PassedAt    time.Time // the time of the latest pass, or zero if there was none; it can lag by 30 s, because not every pass stores it
}

// DeclaredQuota returns the quota that the program declares for each key, or the total quota if key is empty.
// r.Declared must not be nil.
func (r *Report) DeclaredQuota(key string) Quota {
	if key == "" {
		return r.Declared.Total
	}
	return r.Declared.PerKey
}

// QuotaInEffect is like DeclaredQuota, but returns the override if the quota has one.
func (r *Report) QuotaInEffect(key string) Quota {
	if q, ok := r.Overrides[key]; ok {
		return q
	}
	return r.DeclaredQuota(key)
}

// OverriddenKeyCount returns how many overrides count towards MaxOverrides, which is all of them except that of the total quota.
func (r *Report) OverriddenKeyCount() int { return countOverriddenKeys(r.Overrides) }

// Use says how much of one quota is in use, and how many tickets wait for it.
type Use struct {
	Quota Quota // the override if there is one, and otherwise the declared quota
	// Holders counts the slots in use. If none of the limit's quotas sets Concurrency, work that has begun is not counted.
	Holders      int
	Starts       int // the number of recent starts that count against Quota.Rate
	Waiting      int // the number of waiting tickets, without those of paused and dead-lettered runs
	WaitingSince time.Time
}

// KeyUse is the Use of one key's quota.
type KeyUse struct {
	Key string
	Use
}

// Reports returns a Report for each stored limit, sorted by name.
func (s *Set) Reports(ctx context.Context) ([]*Report, error) { return s.reportAll(ctx, true) }

// Totals is like Reports, but leaves Keys empty, which saves reading their records.
func (s *Set) Totals(ctx context.Context) ([]*Report, error) { return s.reportAll(ctx, false) }

func (s *Set) reportAll(ctx context.Context, listsKeys bool) (reports []*Report, _ error) {
	stored, err := s.readLimitStatuses(ctx)
	if err != nil {
		return nil, err
	}
	for _, name := range slices.Sorted(maps.Keys(stored)) {
		switch report, err := s.report(ctx, name, listsKeys, nil); {
		case err == nil:
			reports = append(reports, report)
		case !errors.Is(err, mongostore.ErrNotFound):
			return nil, err
		}
	}
	return reports, nil
}

// Report describes one limit. Its Keys include each of wantedKeys that is in use. Returns ErrNotFound if the limit is not stored.
func (s *Set) Report(ctx context.Context, name string, wantedKeys ...string) (*Report, error) {
	return s.report(ctx, name, true, wantedKeys)
}

func (s *Set) report(ctx context.Context, name string, listsKeys bool, wantedKeys []string) (*Report, error) {
	r := &Report{Name: name}
	l, err := s.loadLimit(ctx, name)
	if errors.Is(err, mongostore.ErrDamaged) {
		r.Err = err
		l = new(limitState)
	} else if err != nil {
		return nil, err
	}
	r.Declared = l.Declared
	r.Overrides = l.Overrides
	r.PassedAt = l.PassedAt
	l.Declared = cmp.Or(l.Declared, &Quotas{})
	u := newLimitUsage(l, s.now())
	byKey := map[string]Use{}
	u.records = recordStore{set: s, limit: l}
	if err := u.addRecordsToTotal(ctx); err != nil {
		return nil, err
	}
	r.Use = Use{Quota: l.totalQuota(), Holders: u.total.slotsHeld, Starts: u.total.recentStarts}
	if r.Quota.Rate == 0 {
		r.Starts = 0
	}
	if err := s.countWaitingTickets(ctx, r, byKey); err != nil {
		return nil, fmt.Errorf("flow: count the runs that wait for limit %q: %w", name, err)
	}
	if !listsKeys {
		return r, nil
	}
	return r, r.listKeys(ctx, u, byKey, wantedKeys)
}

// listKeys fills r.Keys. byKey must already hold the counts of each key's waiting tickets.
func (r *Report) listKeys(ctx context.Context, u *limitUsage, byKey map[string]Use, wantedKeys []string) error {
	for key := range r.Overrides {
		if _, isInUse := byKey[key]; !isInUse && key != "" {
			byKey[key] = Use{}
		}
	}
	listed, listErr := u.records.list(ctx, startsRecords.from(r.Name), 0, maxKeysWithStarts+1)
	if err := errors.Join(listErr, u.addRecordedHolders(ctx, holderRecords.from(r.Name))); err != nil {
		return err
	}
	r.HasMoreKeys = len(listed) > maxKeysWithStarts
	keys := slices.Concat(wantedKeys, slices.Collect(maps.Keys(byKey)), slices.Collect(maps.Keys(u.byKey)))
	for _, record := range listed {
		keys = append(keys, record.Key)
	}
	if err := u.addRecordedStarts(ctx, u.takeUnreadKeys(keys)); err != nil {
		return err
	}
	for key, used := range u.byKey {
		k := byKey[key]
		k.Holders = used.slotsHeld
		k.Starts = used.recentStarts
		byKey[key] = k
	}
	for key, k := range byKey {
		k.Quota = u.limit.quotaOfKey(key)
		r.Keys = append(r.Keys, KeyUse{key, k})
	}
	slices.SortFunc(r.Keys, func(a, b KeyUse) int {
		return cmp.Or(b.Holders+b.Waiting-a.Holders-a.Waiting, b.Starts-a.Starts, cmp.Compare(a.Key, b.Key))
	})
	return nil
}

func (s *Set) countWaitingTickets(ctx context.Context, r *Report, byKey map[string]Use) error {
	paused, err := s.runStore.PausedDefinitions(ctx)
	if err != nil {
		return err
	}
	all := waiterFilter{limitName: r.Name, paused: pausedWaiters{workflows: paused}}
	for _, isOtherIndex := range []bool{false, true} {
		docs, err := s.runStore.Find(ctx, all.query(MaxCountedRuns+1, isOtherIndex))
		if err != nil {
			return err
		}
		r.IsCapped = r.IsCapped || len(docs) > MaxCountedRuns
		for _, doc := range docs[:min(len(docs), MaxCountedRuns)] {
			waiters, _ := all.parseMatchingWaiters(doc, isOtherIndex) // skip malformed entries; passes report them
			for _, w := range waiters {
				r.Use = r.withWaiterCounted(w)
				byKey[w.key] = byKey[w.key].withWaiterCounted(w)
			}
		}
	}
	return nil
}

func (u Use) withWaiterCounted(w waiter) Use {
	u.Waiting += max(w.ticketCount, len(w.ticketIDs))
	u.WaitingSince = wait.EarlierDeadline(u.WaitingSince, IssuedAt(w.ticketIDs[0]))
	return u
}

func (s *Set) loadHolders(ctx context.Context, name string) ([]holder, error) {
	l, err := s.loadLimit(ctx, name)
	if err != nil {
		return nil, err
	}
	return recordStore{set: s, limit: l}.readAllHolders(ctx)
}

// IdleHolder is a run that keeps a slot although it makes no progress until an operator acts.
type IdleHolder struct {
	Run, Key                    string
	IsPaused, IsBlocked, IsDead bool
}

// IdleHolders returns the paused, blocked and dead-lettered runs that hold slots of a limit, sorted by run ID. Returns ErrNotFound if the
// limit is not stored, and ErrDamaged if it is damaged.
func (s *Set) IdleHolders(ctx context.Context, name string) (idle []IdleHolder, _ error) {
	holders, err := s.loadHolders(ctx, name)
	if err != nil {
		return nil, err
	}
	runs, err := s.readRunStates(ctx, distinctRunIDs(holders, func(holder) bool { return true }), false)
	if err != nil {
		return nil, fmt.Errorf("flow: read the holders of limit %q: %w", name, err)
	}
	for _, h := range holders {
		r := runs[h.Run]
		isBlocked := r.isBlocked && !r.countsAsStuckAt.After(s.now())
		if r.ticketStates[h.Ticket] != "" && !r.isFinished() && (r.isPaused || isBlocked || r.isDeadLettered) {
			idle = append(idle, IdleHolder{Run: h.Run, Key: h.Key, IsPaused: r.isPaused, IsBlocked: isBlocked, IsDead: r.isDeadLettered})
		}
	}
	slices.SortFunc(idle, func(a, b IdleHolder) int { return cmp.Or(cmp.Compare(a.Run, b.Run), cmp.Compare(a.Key, b.Key)) })
	return slices.Compact(idle), nil
}

// Slot describes one slot in use: the ID of the run that holds it, and the key of its ticket.
type Slot struct{ Run, Key string }

// Slots returns the slots in use of a limit, sorted by key and run ID. A run appears once for each slot that it or its steps hold. Returns
// ErrNotFound if the limit is not stored, and ErrDamaged if it is damaged.
func (s *Set) Slots(ctx context.Context, name string) (slots []Slot, _ error) {
	holders, err := s.loadHolders(ctx, name)
	if err != nil {
		return nil, err
	}
	for _, h := range holders {
		slots = append(slots, Slot{Run: h.Run, Key: h.Key})
	}
	slices.SortFunc(slots, func(a, b Slot) int { return cmp.Or(cmp.Compare(a.Key, b.Key), cmp.Compare(a.Run, b.Run)) })
	return slots, nil
}
