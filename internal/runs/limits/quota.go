package limits

import (
	"fmt"
	"math"
	"time"
)

// Quota allows Concurrency holders at once, and Rate starts in any period of length Per. Zero means unlimited. It mirrors flow.Quota.
type Quota struct {
	Concurrency int           `json:"concurrency,omitempty"`
	Rate        int           `json:"rate,omitempty"`
	Per         time.Duration `json:"per,omitempty"`
}

// Quotas are the quotas that a program declares for a limit.
type Quotas struct {
	Total  Quota `json:"total,omitzero"`
	PerKey Quota `json:"per_key,omitzero"`
}

// Problem returns the name of an invalid field of q and the reason, or two empty strings if q is valid. A negative Concurrency, which stops
// all admissions, is valid only in an override.
func (q Quota) Problem(isOverride bool) (field, reason string) {
	const negative = "must not be negative"
	switch {
	case q.Concurrency < 0 && !isOverride:
		return "Concurrency", negative
	case q.Concurrency > MaxHolders:
		return "Concurrency", fmt.Sprintf("must be at most %d, got %d", MaxHolders, q.Concurrency)
	case q.Rate < 0:
		return "Rate", negative
	case q.Per < 0:
		return "Per", negative
	case q.Rate > 0 && q.Per == 0:
		return "Per", "must be set together with Rate"
	case q.Rate == 0 && q.Per > 0:
		return "Rate", "must be set together with Per"
	}
	return "", ""
}

// quotaUsage is how much of one quota is in use: slotsHeld counts against its Concurrency, and recentStarts against its Rate.
type quotaUsage struct{ slotsHeld, recentStarts int }

// freeSlots returns how many more tickets of cost 1 q admits. The result is negative if the usage exceeds the quota. That happens if a
// ticket cost more than the rate had left, or if the quota was lowered.
func (q Quota) freeSlots(u quotaUsage) int {
	n := math.MaxInt
	if q.Concurrency != 0 {
		n = max(q.Concurrency, 0) - u.slotsHeld
	}
	if q.Rate > 0 {
		n = min(n, q.Rate-u.recentStarts)
	}
	return n
}
