package flowmodel

import (
	"maps"
	"slices"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
)

// eventCounts shows which cases the scenarios of a test have reached. An oracle that always gives one verdict would prove nothing.
type eventCounts struct {
	mu     sync.Mutex
	totals map[string]int
}

// scenarioEvent is counted by each scenario that has reached its end.
const scenarioEvent = "scenarios"

func newEventCounts() *eventCounts { return &eventCounts{totals: map[string]int{}} }

func (e *eventCounts) add(event string, n int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.totals[event] += n
}

func (e *eventCounts) count(event string) { e.add(event, 1) }

func (e *eventCounts) countIf(hasHappened bool, event string) {
	if hasHappened {
		e.count(event)
	}
}

// check logs all counts after the scenarios have ended. It requires the given events, unless fewer scenarios than the default have run.
func (e *eventCounts) check(t *testing.T, defaultCount int, events ...string) (isComplete bool) {
	t.Helper()
	for _, event := range slices.Sorted(maps.Keys(e.totals)) {
		t.Logf("%6d %s", e.totals[event], event)
	}
	if e.totals[scenarioEvent] < defaultCount {
		return false
	}
	for _, event := range events {
		assert.Positive(t, e.totals[event], event)
	}
	return true
}
