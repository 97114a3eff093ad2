package flow

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/runs/limits"
)

// Limit restricts the concurrency and the rate of the runs and steps that name it in a Ticket, across all engines of a queue. Declare it in
// Options.Limits. The zero Limit admits everything.
//
// A run or a step starts once it has a slot, for which both quotas must have capacity. While it waits, it holds no goroutine and no worker,
// unless another branch of the run is working. Slots go to the highest priority first, then to each key in turn, and then to the oldest
// ticket. There is no maximum number of keys or holders.
//
// docs/flow/limits.md is the guide. For pauses, crashes and large limits, see docs/flow-reference.md#slots-and-rates.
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
	// Rate and Per, or neither. See docs/flow-reference.md#slots-and-rates.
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

const maxPriority, maxCost = 100, 1_000_000_000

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
		if stats.Limit.Total = Quota(r.Quota); r.Declared != nil {
			stats.Limit.PerKey = Quota(r.Declared.PerKey)
		} else { // the quotas were lost when the damaged limit was repaired, so the limit admits nothing until an engine stores them again
			stats.Limit.Total = Quota{Concurrency: -1}
		}
		all = append(all, stats)
	}
	return all, err
}
