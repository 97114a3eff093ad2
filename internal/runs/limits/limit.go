package limits

import (
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
)

// These bounds keep the document of a limit below MongoDB's maximum of 16 MiB.
const (
	MaxHolders             = 10_000
	MaxOverrides           = 1000
	maxKeysWithStarts      = 10_000
	maxHolderAndStartBytes = 12 << 20 // for the JSON of all holders and start histories together
)

// A limit is stored with one of these statuses, so that a Server can tell whether it needs a pass without loading it.
const (
	statusIdle       = "IDLE"       // no ticket has a slot
	statusBusy       = "BUSY"       // at least one ticket has a slot
	statusSplit      = "SPLIT"      // the limit may have records
	statusUndeclared = "UNDECLARED" // the limit has no quotas, because Repair could not recover them
)

// limitState is the stored state of one limit. It is the snapshot of an execution whose ID is the limit's name.
type limitState struct {
	mongostore.Header
	Declared  *Quotas                       `json:"declared,omitempty"`  // while it is nil, no ticket is admitted
	Overrides map[string]Quota              `json:"overrides,omitempty"` // by key; the entry for "" replaces Declared.Total
	Holders   []holder                      `json:"holders,omitempty"`
	Starts    startCountsByTime             `json:"starts,omitempty"`
	KeyStarts map[string]startCountsByTime  `json:"key_starts,omitempty"`
	Rounds    map[string]roundRobinPosition `json:"rounds,omitempty"`   // by priority; older split limits also have a key that is no number
	WakeAt    time.Time                     `json:"wake_at,omitzero"`   // when the timer starts the next pass; zero if it is not set
	PassedAt  time.Time                     `json:"passed_at,omitzero"` // the time of the last committed pass

	LongestPer longestPeriods `json:"longest_per,omitzero"`
	IsSplit    bool           `json:"split,omitempty"`
	// Stamp orders the commits of passes. It increases with each one, and is at least PassedAt in Unix microseconds. So unlike Version, it
	// keeps increasing if the document is deleted and created again. Each record of starts has a stamp, so that a late write cannot replace
	// newer starts with older ones.
	Stamp int64         `json:"stamp,omitempty"`
	Sweep sweepPosition `json:"sweep,omitzero"`
}

// longestPeriods has the longest Quota.Per among a limit's current and recent quotas, for the total and for any key. Starts are kept for
// that long, even if the current quota has no rate. Suppose that a key has used up its 100 starts a day, and an operator stops the key and
// then restores its quota. If its starts had been dropped meanwhile, the key would get another 100 that day.
type longestPeriods struct {
	Total     time.Duration `json:"total,omitempty"`
	PerKey    time.Duration `json:"per_key,omitempty"`
	ChangedAt time.Time     `json:"changed_at,omitzero"` // when a quota last changed
}

// holder is a ticket that has a slot, or that a pass has chosen for one.
type holder struct {
	Ticket  string `json:"ticket"`
	Run     string `json:"run"`
	Key     string `json:"key,omitempty"`
	Version int64  `json:"version"`         // the version of the run in which the ticket was found
	IsRated bool   `json:"rated,omitempty"` // the ticket counts against a rate, but its start is not recorded yet
	// IsKeyRated means that the ticket was counted against the rate of its key. Its start must then be recorded for that key, even if the
	// key's quota has lost its rate by the time the work begins.
	IsKeyRated bool `json:"key_rated,omitempty"`
}

// roundRobinPosition records where the round robin over keys has stopped, so that the next pass continues with the next key.
type roundRobinPosition struct {
	Key    string `json:"key"`    // the key that got the latest slot
	Newest string `json:"newest"` // a ticket ID generated when the round began; tickets with greater IDs wait for the next round
}

func (l *limitState) totalQuota() Quota {
	if q, ok := l.Overrides[""]; ok {
		return q
	}
	return l.Declared.Total
}

func (l *limitState) quotaOfKey(key string) Quota {
	if q, ok := l.Overrides[key]; ok && key != "" {
		return q
	}
	return l.Declared.PerKey
}

// noteLongestPeriods raises LongestPer to the periods of the current quotas. It first resets LongestPer if the quotas last changed so long
// ago that all earlier starts have expired. Without the reset, one override with a monthly rate would make the limit keep every key's
// starts for a month, even after the override is removed.
func (l *limitState) noteLongestPeriods(now time.Time) {
	if l.Declared == nil {
		return
	}
	if now.Sub(l.LongestPer.ChangedAt) > max(l.LongestPer.Total, l.LongestPer.PerKey) {
		l.LongestPer = longestPeriods{}
	}
	l.LongestPer.Total = max(l.LongestPer.Total, l.Declared.Total.Per, l.totalQuota().Per)
	l.LongestPer.PerKey = max(l.LongestPer.PerKey, l.Declared.PerKey.Per)
	for key := range l.Overrides {
		l.LongestPer.PerKey = max(l.LongestPer.PerKey, l.quotaOfKey(key).Per)
	}
}

// countOverriddenKeys counts the overrides to which MaxOverrides applies. The override of the total quota, under the key "", is exempt, so
// that an operator can still use it to stop all admissions when MaxOverrides keys are already overridden.
func countOverriddenKeys(overrides map[string]Quota) int {
	if _, ok := overrides[""]; ok {
		return len(overrides) - 1
	}
	return len(overrides)
}

// allQuotas returns both declared quotas and all overrides. l.Declared must not be nil.
func (l *limitState) allQuotas() []Quota {
	return slices.AppendSeq([]Quota{l.Declared.Total, l.Declared.PerKey}, maps.Values(l.Overrides))
}

// mayLimitConcurrency reports whether any quota sets Concurrency, or the quotas are unknown. If so, holders must be kept until their work
// ends. A declared quota counts even while it is overridden. Otherwise the limit would forget the running work, and would admit too much
// once an operator removes the override.
func (l *limitState) mayLimitConcurrency() bool {
	return l.Declared == nil || slices.ContainsFunc(l.allQuotas(), func(q Quota) bool { return q.Concurrency != 0 })
}

// checkForDamage returns a *mongostore.DamagedError if the stored limit has an invalid quota, or lacks quotas that it should have.
func (l *limitState) checkForDamage() error {
	if l.Declared == nil && l.Status != statusUndeclared && l.Version > 0 {
		return &mongostore.DamagedError{ExecutionID: l.ID, Field: "data", Reason: "has no quotas"}
	}
	if l.Declared == nil {
		return nil
	}
	for _, q := range l.allQuotas() {
		if field, reason := q.Problem(true); reason != "" {
			return &mongostore.DamagedError{ExecutionID: l.ID, Field: "data", Reason: "has a quota whose " + field + " " + reason}
		}
	}
	return nil
}

// deriveHeader sets the status and the other derived fields. Call it before a commit.
func (l *limitState) deriveHeader() {
	l.DefinitionID = "limit"
	l.Status = statusIdle
	switch {
	case l.Declared == nil:
		l.Status = statusUndeclared
	case l.IsSplit:
		l.Status = statusSplit
	case len(l.Holders) > 0:
		l.Status = statusBusy
	}
}
