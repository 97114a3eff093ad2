package limits

import (
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
)

// Bounds that keep the document of a limit below 16 MiB.
const (
	MaxHolders             = 10_000
	MaxOverrides           = 1000
	maxKeysWithStarts      = 10_000
	maxHolderAndStartBytes = 12 << 20 // of the holders and the starts
)

// The statuses of a limit's execution, from which a server knows what to check without loading the limit.
const (
	statusIdle       = "IDLE"
	statusBusy       = "BUSY"       // it has holders
	statusUndeclared = "UNDECLARED" // a repair has lost its quotas
)

// limitState is the snapshot of a limit. docs/storage-format.md#the-limit describes the fields.
type limitState struct {
	mongostore.Header
	Declared  *Quotas                    `json:"declared,omitempty"`  // nil admits nothing
	Overrides map[string]Quota           `json:"overrides,omitempty"` // by key; the empty key overrides Total
	Holders   []holder                   `json:"holders,omitempty"`
	Starts    startHistory               `json:"starts,omitempty"`
	KeyStarts map[string]startHistory    `json:"key_starts,omitempty"`
	Rounds    map[int]roundRobinPosition `json:"rounds,omitempty"` // by priority
	WakeAt    time.Time                  `json:"wake_at,omitzero"` // the time of the timer
	PassedAt  time.Time                  `json:"passed_at,omitzero"`
}

// holder is a ticket that has a slot, or that a pass has chosen for one.
type holder struct {
	Ticket  string `json:"ticket"`
	Run     string `json:"run"`
	Key     string `json:"key,omitempty"`
	Version int64  `json:"version"`         // a version of the run that has the ticket
	IsRated bool   `json:"rated,omitempty"` // it counts against a rate, and is not yet among the starts
}

// roundRobinPosition is how far the round robin of one priority has come.
type roundRobinPosition struct {
	Key    string `json:"key"`    // the last key that was served
	Newest string `json:"newest"` // younger tickets wait for the next round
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

// countOverriddenKeys does not count the override of Total, with which an operator must always be able to stop the limit.
func countOverriddenKeys(overrides map[string]Quota) int {
	if _, ok := overrides[""]; ok {
		return len(overrides) - 1
	}
	return len(overrides)
}

// allQuotas returns all quotas of a declared limit, also those that are overridden.
func (l *limitState) allQuotas() []Quota {
	return slices.AppendSeq([]Quota{l.Declared.Total, l.Declared.PerKey}, maps.Values(l.Overrides))
}

// mayLimitConcurrency reports whether a quota has a Concurrency. An overridden one counts too, because it can apply again.
func (l *limitState) mayLimitConcurrency() bool {
	return l.Declared == nil || slices.ContainsFunc(l.allQuotas(), func(q Quota) bool { return q.Concurrency != 0 })
}

// checkForDamage returns an error if the snapshot decodes, but holds what no release stores.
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

func (l *limitState) setStatus() {
	l.DefinitionID, l.Status = "limit", statusIdle
	if l.Declared == nil {
		l.Status = statusUndeclared
	} else if len(l.Holders) > 0 {
		l.Status = statusBusy
	}
}
