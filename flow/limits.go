package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/limits"
)

// Limit restricts the concurrency and the rate of the runs and steps that name it in a Ticket, across all engines of a queue. Declare it in
// Options.Limits. The zero Limit admits everything.
//
// A run or a step starts once it has a slot, for which both quotas must have capacity. While it waits, it holds no goroutine and no worker,
// unless another branch of the run is working. Slots go to the highest priority first, then to each key in turn, and then to the oldest
// ticket. There is no maximum number of keys or holders.
//
// docs/flow/limits.md is the guide.
type Limit struct {
	// Total applies to all tickets together, and PerKey to those of each key.
	Total, PerKey Quota
}

// Quota is how much a Limit admits. A zero field is unlimited, and no field may be negative except in Engine.SetQuota.
type Quota struct {
	// Concurrency is the number of slots that may be held at once, up to 10,000. A step can exceed it only if the step continues after its
	// engine has lost the run's lease, or began before the limit had a Concurrency.
	Concurrency int
	// Rate is the number of runs and attempts that may begin in any period of length Per, by Config.Clock. They may all begin at once. Each
	// counts as its Ticket.Cost. An attempt that is repeated after a crash or a lost lease does not count again, and can exceed Rate. Set both
	// Rate and Per, or neither. See docs/flow/limits.md#caveats.
	Rate int
	Per  time.Duration
}

// Ticket makes a run or a step wait for a slot of a Limit. The zero Ticket means no limit.
type Ticket struct {
	// Limit is a name in Options.Limits. Key names a group, such as a tenant. Each key has its own quota Limit.PerKey, and the keys take turns
	// to get slots. The empty key is a key like any other. Limit and Key are UTF-8 without NUL, of at most 256 bytes.
	Limit, Key string
	// Priority is from -100 to 100. A higher priority always goes first, so a lower one can starve. It orders only the
	// tickets that compete for a quota: between keys, it has no effect unless Limit.Total is set.
	Priority int
	// Cost is how much of a Quota.Rate the run or each attempt uses, such as a number of tokens. It is from 0 to 1,000,000,000, and zero
	// means 1. A ticket gets a slot while any of Rate is left, so no cost is too large, and a period can exceed Rate by less than one ticket's
	// cost. Nothing is refunded. Concurrency and the order of tickets ignore costs.
	Cost int
}

const (
	maxPriority = 100
	maxCost     = 1_000_000_000
)

// validateAndCopyLimits validates Options.Limits, and returns a copy.
func validateAndCopyLimits(byName map[string]Limit) (declared map[string]limits.Quotas, _ error) {
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		if name == "" {
			return nil, invalid("Options.Limits", "must not have an empty name")
		}
		if reason := limits.NameProblem(name); reason != "" {
			return nil, invalid("Options.Limits", "has a name that "+reason)
		}
		quotas := limits.Quotas{Total: limits.Quota(byName[name].Total), PerKey: limits.Quota(byName[name].PerKey)}
		if field, reason := quotas.Total.Problem(false); reason != "" {
			return nil, invalid(fmt.Sprintf("Options.Limits[%q].Total.%s", name, field), reason)
		}
		if field, reason := quotas.PerKey.Problem(false); reason != "" {
			return nil, invalid(fmt.Sprintf("Options.Limits[%q].PerKey.%s", name, field), reason)
		}
		declared = withKey(declared, name, quotas)
	}
	return declared, nil
}

func (e *Engine) validateTicket(field string, t Ticket) error {
	if t == (Ticket{}) {
		return nil
	}
	if err := e.validateLimitName(field+".Limit", t.Limit); err != nil {
		return err
	}
	if reason := limits.NameProblem(t.Key); reason != "" {
		return invalid(field+".Key", reason)
	}
	if t.Priority < -maxPriority || t.Priority > maxPriority {
		return invalid(field+".Priority", fmt.Sprintf("must be from %d to %d, got %d", -maxPriority, maxPriority, t.Priority))
	}
	if t.Cost < 0 || t.Cost > maxCost {
		return invalid(field+".Cost", fmt.Sprintf("must be from 0 to %d, got %d", maxCost, t.Cost))
	}
	return nil
}

func (e *Engine) validateLimitName(field, name string) error {
	if reason := limits.NameProblem(name); reason != "" {
		return invalid(field, reason)
	}
	if _, ok := e.declaredQuotas[name]; !ok {
		return invalid(field, fmt.Sprintf("must be a name in Options.Limits, got %q", name))
	}
	return nil
}

// SetQuota overrides PerKey for one key of a limit, or Total if key is empty, for all engines of the queue. q replaces the whole
// quota, and nil removes the override. A negative Concurrency admits nothing. A lower quota stops no run or step that has a
// slot. An override outlasts deploys. A limit can have overrides for at most 1,000 keys.
//
// Returns ErrInvalid if limit is not in Options.Limits, key or q is invalid, or ctx has an open transaction.
// Returns ErrDamaged if the stored limit is damaged. After ErrUnknownOutcome, repeat the call.
func (e *Engine) SetQuota(ctx context.Context, limit, key string, q *Quota) error {
	if err := e.validateLimitName("limit", limit); err != nil {
		return err
	}
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return err
	}
	set, err := e.openLimits()
	if err != nil {
		return err
	}
	declared := e.declaredQuotas[limit]
	return set.SetQuota(ctx, limit, key, (*limits.Quota)(q), &declared)
}

// LimitStats is the state of a Limit across all engines of a queue.
type LimitStats struct {
	// Name is the limit's name in Options.Limits.
	Name string
	// Limit holds the stored quotas. If Total is overridden (see SetQuota), it shows the override. A negative Concurrency admits nothing.
	Limit Limit
	// Holders is the number of slots in use. A limit without any Concurrency stops counting a run or step once it has begun.
	Holders int
	// Starts is the number of runs and attempts that count against Limit.Total.Rate now. Each counts as its Ticket.Cost.
	Starts int
	// Waiting is the number of runs and steps that wait for a slot. Counting stops at about 10,000 runs, and leaves out paused and
	// dead-lettered runs. WaitingSince is when the oldest of the counted runs and steps began to wait, or zero.
	Waiting      int
	WaitingSince time.Time
}

// LimitStats returns the state of each limit that an engine of the queue has stored, sorted by name. It takes three or four round
// trips per limit, and reads up to 20,000 waiting runs for each.
//
// Returns ErrDamaged, along with the other limits, if a limit is damaged. Returns ErrInvalid if ctx has an open transaction.
func (e *Engine) LimitStats(ctx context.Context) ([]LimitStats, error) {
	ctx, err := rejectOpenTransaction(ctx)
	if err != nil {
		return nil, err
	}
	set, err := e.openLimits()
	if err != nil {
		return nil, err
	}
	reports, err := set.Totals(ctx)
	var all []LimitStats
	for _, r := range reports {
		if r.Err != nil {
			err = errors.Join(err, r.Err)
			continue
		}
		stats := LimitStats{Name: r.Name, Holders: r.Holders, Starts: r.Starts, Waiting: r.Waiting, WaitingSince: r.WaitingSince}
		stats.Limit.Total = Quota(r.Quota)
		if r.Declared != nil {
			stats.Limit.PerKey = Quota(r.Declared.PerKey)
		} else { // the quotas were lost when the damaged limit was repaired, so the limit admits nothing until an engine stores them again
			stats.Limit.Total = Quota{Concurrency: -1}
		}
		all = append(all, stats)
	}
	return all, err
}

// An engine admits tickets for all stored limits of its queue, also those that a deploy has removed from Options.Limits. The runs that wait
// for such a limit would otherwise wait forever.

func (e *Engine) initLimits() (err error) {
	e.limitServerReady = make(chan struct{})
	if d := e.opts.LimitLeaseFor; d != 0 && (d < 100*time.Millisecond || d > 365*24*time.Hour) {
		return invalid("Options.LimitLeaseFor", "must be between 100 ms and one year")
	}
	if e.declaredQuotas, err = validateAndCopyLimits(e.opts.Limits); err != nil {
		return err
	}
	if err := e.validateTicket("Options.Step.Ticket", e.opts.Step.Ticket); err != nil || len(e.declaredQuotas) == 0 {
		return err
	}
	return e.startServingLimits()
}

// startServingLimits creates the engine's limit server, unless it has one.
func (e *Engine) startServingLimits() error {
	set, err := e.openLimits()
	if err != nil {
		return err
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.limitServer == nil {
		leaseFor := cmp.Or(e.opts.LimitLeaseFor, min(e.opts.LeaseFor, limits.DefaultLeaseFor))
		if e.limitServer, err = set.NewServer(ticketAdmitter{e}, e.declaredQuotas, e.opts.PollEvery, leaseFor); err == nil {
			close(e.limitServerReady)
		}
	}
	return err
}

func (e *Engine) serveLimitsUntilDone(ctx context.Context) {
	select {
	case <-e.limitServerReady:
		e.limitServer.Run(mongox.MarkRetried(ctx))
	case <-ctx.Done():
	}
}

func (e *Engine) setUpLimits(ctx context.Context) error {
	if len(e.declaredQuotas) == 0 {
		return nil
	}
	set, err := e.openLimits()
	if err != nil {
		return err
	}
	return set.Setup(ctx)
}

// ticketAdmitter implements limits.Runs.
type ticketAdmitter struct{ *Engine }

// maxAdmitConflicts bounds the retries of an admission that keeps conflicting with the run's own commits. The limit tries again later.
const maxAdmitConflicts = 20

// Admit gives slots to a run's tickets. Unlike queue.update, it retries a conflict at once, as a backoff would delay the whole limit.
func (e ticketAdmitter) Admit(ctx context.Context, id string, isRated map[string]bool, mayCommit func() bool) (err error) {
	for range maxAdmitConflicts {
		var r run
		var ch mongostore.Changes
		if err := e.runs.Load(ctx, id, &r); err != nil {
			return err
		}
		_ = r.applyExternalChange(func() error { r.admit(&ch, isRated, e.now()); return nil })
		if !mayCommit() {
			return nil
		}
		if _, err = e.runs.Commit(ctx, &r, ch); err == nil {
			e.userStore.WakeDrain(e.relay)
		}
		if !errors.Is(err, mongostore.ErrConflict) {
			break
		}
	}
	return err
}

// Revoke takes back the slots of a run's steps, unless the run is leased. It ignores a conflict, which suggests that the run is executing.
func (e ticketAdmitter) Revoke(ctx context.Context, id string) error {
	var r run
	if err := e.runs.Load(ctx, id, &r); err != nil {
		return err
	}
	before := r.Tickets
	_ = r.applyExternalChange(func() error { r.revokeStepSlots(e.now()); return nil })
	if slices.Equal(before, r.Tickets) {
		return nil
	}
	err := admin.FlowSupportOf(e.runs).CommitUnlessLeased(ctx, &r)
	e.nudgeLimitsIfChanged(&r.Header, before, r.Tickets, err)
	if errors.Is(err, mongostore.ErrConflict) {
		return nil
	}
	return err
}

// nudgeLimitsIfChanged asks limits to assign their slots without waiting for a poll. before and after are a run's tickets around a commit,
// and only the limits whose tickets differ are asked. It does nothing if the commit certainly failed.
func (q *queue) nudgeLimitsIfChanged(h *mongostore.Header, before, after []ticket, commitErr error) {
	if slices.Equal(before, after) || commitErr != nil && !errors.Is(commitErr, mongostore.ErrUnknownOutcome) {
		return
	}
	if set, err := q.openLimits(); err == nil {
		set.NudgeForChanges(h.ID, h.Version, before, after)
	}
}

// nudgeLimitAfterStart asks the limit of a new run's ticket to assign its slots now, so that the run need not wait for a poll.
func (q *queue) nudgeLimitAfterStart(ctx context.Context, r *run) {
	limit := r.Ticket.Limit
	if limit == "" {
		return
	}
	if set, err := q.openLimits(); err == nil {
		q.notifications.AfterCommit(ctx, &r.Header, func() { set.Nudge(limit) })
	}
}

// stillHoldsSlots reports whether a finished run still counts against a limit. A terminated run does until its steps have returned.
func (q *queue) stillHoldsSlots(ctx context.Context, r *run) (bool, error) {
	if len(r.Tickets) == 0 {
		return false, nil
	}
	set, err := q.openLimits()
	if err != nil {
		return false, err
	}
	return set.IsLeased(ctx, r.ID)
}
