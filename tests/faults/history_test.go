package faults_test

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// register is the model's state of an execution. Every commit writes unique content, so the content also
// identifies all earlier commits.
type register struct {
	version int64
	content string
}

// request is the input of an operation in a history.
type request struct {
	kind      string // load, seen or commit
	execution string
	content   string   // for seen, the event ID to look up; for commit, the content to write
	expected  register // for commit, the state that the client last loaded or committed
}

// response is the output of an operation in a history.
type response struct {
	outcome    string   // for a commit: applied, conflict or unknown
	found      register // the state that a load returned; only the version for a conflict
	seen       bool
	mayBeStale bool // the version that a conflict reported may be stale
}

const (
	outcomeApplied  = "applied"
	outcomeConflict = "conflict"
	outcomeUnknown  = "unknown"
)

// history records the operations of all clients with their start and end times. A commit with an unresolved
// outcome may take effect at any later time.
type history struct {
	began time.Time

	mu           sync.Mutex
	ops          []porcupine.Operation
	parents      map[string]string // maps a commit's content to the content it replaced
	notApplied   map[string]bool   // contents of commits that were reported as not applied
	staleWindows [][2]int64        // time ranges in which a replica set may return stale data
	kills        [][2]int64        // time ranges in which the standalone server was being killed

	commits map[string]porcupine.Operation // by content; filled by check
}

func newHistory() *history {
	return &history{began: time.Now(), parents: map[string]string{}, notApplied: map[string]bool{}}
}

func (h *history) now() int64 { return int64(time.Since(h.began)) }

// recordParent records the state that a commit is based on. Call it before the commit can become visible.
func (h *history) recordParent(content string, on register) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.parents[content] = on.content
}

// beginFailover opens a window in which reads may be stale. The returned function closes the window two
// seconds after it is called, when the new primary knows the commit point.
func (h *history) beginFailover() (done func()) {
	const gracePeriod = 2 * time.Second
	start := h.now()
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.staleWindows = append(h.staleWindows, [2]int64{start, h.now() + int64(gracePeriod)})
	}
}

// recordKill calls kill and records the time range of the call.
func (h *history) recordKill(kill func()) {
	start := h.now()
	kill()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.kills = append(h.kills, [2]int64{start, h.now()})
}

// mayBeUnjournaled reports whether a load may have seen a commit that was neither journaled nor acknowledged
// when the server was killed.
func (h *history) mayBeUnjournaled(load porcupine.Operation) bool {
	commit, known := h.commits[load.Output.(response).found.content]
	return known && slices.ContainsFunc(h.kills, func(k [2]int64) bool {
		return load.Call <= k[1] && commit.Call <= k[1] && k[0] < commit.Return
	})
}

func (h *history) recordNotApplied(content string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.notApplied[content] = true
}

// add records an operation that has just returned.
func (h *history) add(client int, called int64, q request, a response) {
	returned := h.now()
	if a.outcome == outcomeUnknown {
		returned = math.MaxInt64
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if a.outcome == outcomeConflict {
		h.notApplied[q.content] = true
	}
	h.ops = append(h.ops, porcupine.Operation{ClientId: client, Input: q, Output: a, Call: called, Return: returned})
}

// isHandled reports whether the event was committed in or before the given state.
func (h *history) isHandled(event string, in register) bool {
	content := in.content
	for range in.version {
		if content == event {
			return true
		}
		content = h.parents[content]
	}
	return false
}

// mayBeStale reports whether op overlaps a failover.
func (h *history) mayBeStale(op porcupine.Operation) bool {
	return slices.ContainsFunc(h.staleWindows, func(w [2]int64) bool { return op.Call <= w[1] && op.Return >= w[0] })
}

// step is the sequential specification: each execution is a compare-and-swap register.
func (h *history) step(state, input, output any) (bool, any) {
	s, q, a := state.(register), input.(request), output.(response)
	switch {
	case q.kind == "load":
		return a.found == s, s
	case q.kind == "seen":
		return a.found == s && a.seen == h.isHandled(q.content, s), s
	case a.outcome == outcomeConflict:
		return s != q.expected && (a.mayBeStale || s.version == a.found.version), s
	}
	return s == q.expected, register{q.expected.version + 1, q.content}
}

func (h *history) model() porcupine.Model {
	return porcupine.Model{
		Partition: func(ops []porcupine.Operation) (parts [][]porcupine.Operation) {
			index := map[string]int{}
			for _, op := range ops {
				id := op.Input.(request).execution
				if _, known := index[id]; !known {
					index[id] = len(parts)
					parts = append(parts, nil)
				}
				parts[index[id]] = append(parts[index[id]], op)
			}
			return parts
		},
		Init: func() any { return register{} },
		Step: h.step,
		DescribeOperation: func(input, output any) string {
			q, a := input.(request), output.(response)
			if q.kind == "commit" {
				return fmt.Sprintf("commit of %s on %d %q: %s, %d", q.content, q.expected.version, q.expected.content, a.outcome, a.found.version)
			}
			return fmt.Sprintf("%s %s: %d %q %t", q.kind, q.content, a.found.version, a.found.content, a.seen)
		},
	}
}

// effectiveOps returns the history without the unresolved commits that were neither stored nor seen by a
// load, and the total number of unresolved commits.
func (h *history) effectiveOps(stored map[string][]string) (ops []porcupine.Operation, open int) {
	there := map[string]bool{}
	for _, contents := range stored {
		for _, content := range contents {
			there[content] = true
		}
	}
	for _, op := range h.ops {
		if op.Input.(request).kind != "commit" && !h.mayBeUnjournaled(op) {
			there[op.Output.(response).found.content] = true
		}
	}
	for _, op := range h.ops {
		if op.Output.(response).outcome == outcomeUnknown {
			open++
			if !there[op.Input.(request).content] {
				continue
			}
		}
		ops = append(ops, op)
	}
	return ops, open
}

// historyRecord is the report line for one checked history.
type historyRecord struct {
	Version    string `json:"version,omitempty"`
	History    string `json:"history"` // description of the fault
	Kind       string `json:"kind"`
	Topology   string `json:"topology"`
	Loads      int64  `json:"loads"`
	Commits    int64  `json:"commits"`
	Open       int64  `json:"open"`       // commits whose outcome remained unknown
	Stale      int64  `json:"stale"`      // loads that missed an already acknowledged commit
	Unwritten  int64  `json:"unwritten"`  // loads of an unacknowledged, unjournaled commit that a kill then lost
	Violations int64  `json:"violations"` // non-linearizable executions and loads of lost data
}

// check verifies that the history of each execution is linearizable. Loads that may be stale are exempt, but
// their results must still appear in the stored history.
func (h *history) check(t *testing.T, stored map[string][]string, c *historyRecord) {
	t.Helper()
	h.commits = map[string]porcupine.Operation{}
	for _, op := range h.ops {
		if q := op.Input.(request); q.kind == "commit" {
			h.commits[q.content] = op
		}
	}
	ops, open := h.effectiveOps(stored)
	c.Open = int64(open)
	var order []porcupine.Operation
	for _, op := range ops {
		q, a := op.Input.(request), op.Output.(response)
		if q.kind == "commit" {
			c.Commits++
			a.mayBeStale = h.mayBeStale(op) || len(h.kills) > 0
			op.Output = a
			order = append(order, op)
			continue
		}
		c.Loads++
		if a.seen && !slices.Contains(stored[q.execution], q.content) {
			c.Violations++
			t.Errorf("%s: event %s was reported as handled but is not stored", q.execution, q.content)
		}
		unwritten := h.mayBeUnjournaled(op)
		if !isStored(stored[q.execution], a.found) {
			if unwritten {
				c.Unwritten++
				continue
			}
			c.Violations++
			t.Errorf("%s: a load returned %+v, which is not in the stored history", q.execution, a.found)
		}
		if !unwritten && !h.mayBeStale(op) {
			order = append(order, op)
		}
	}
	model := h.model()
	for _, part := range model.Partition(ops) {
		c.Stale += countStaleLoads(part)
	}
	for _, part := range model.Partition(order) {
		result, info := porcupine.CheckOperationsVerbose(model, part, retryTimeout)
		if result == porcupine.Ok {
			continue
		}
		if c.Violations++; c.Violations <= 3 {
			t.Errorf("%s: history is not linearizable (%s): %s", part[0].Input.(request).execution, result, h.explain(model, part, info))
		}
	}
	t.Logf("history under %s, %s: %d loads, %d of them stale, %d unjournaled, %d commits, %d unresolved, in %d executions",
		c.History, c.Topology, c.Loads, c.Stale, c.Unwritten, c.Commits, c.Open, len(stored))
	mongotest.Report(t, c)
}

// isStored reports whether r occurs in an execution's stored history.
func isStored(contents []string, r register) bool {
	if r == (register{}) {
		return true
	}
	return r.version >= 1 && r.version <= int64(len(contents)) && contents[r.version-1] == r.content
}

// countStaleLoads counts the loads of one execution that missed an already acknowledged commit.
func countStaleLoads(ops []porcupine.Operation) (n int64) {
	for _, load := range ops {
		q, a := load.Input.(request), load.Output.(response)
		if q.kind == "commit" {
			continue
		}
		for _, op := range ops {
			req, result := op.Input.(request), op.Output.(response)
			if result.outcome == outcomeApplied && op.Return < load.Call && req.expected.version+1 > a.found.version {
				n++
				break
			}
		}
	}
	return n
}

// explain describes the end of the longest partial linearization and the operations that do not fit.
func (h *history) explain(model porcupine.Model, part []porcupine.Operation, info porcupine.LinearizationInfo) string {
	var longest []porcupine.Operation
	for _, orders := range info.PartialLinearizationsOperations() {
		for _, order := range orders {
			if len(order) > len(longest) {
				longest = order
			}
		}
	}
	placed := map[string]bool{}
	describe := func(op porcupine.Operation) string {
		return fmt.Sprintf("client %d, %d to %d ms: %s", op.ClientId, op.Call/1e6, op.Return/1e6, model.DescribeOperation(op.Input, op.Output))
	}
	key := func(op porcupine.Operation) string { return fmt.Sprint(op.ClientId, op.Call, op.Input) }
	text := fmt.Sprintf("%d of %d operations can be linearized, ending with", len(longest), len(part))
	for i, op := range longest {
		placed[key(op)] = true
		if i >= len(longest)-3 {
			text += "\n  " + describe(op)
		}
	}
	text += "\noperations that do not fit:"
	left := 0
	for _, op := range part {
		if !placed[key(op)] && left < 5 {
			left++
			text += "\n  " + describe(op)
		}
	}
	return text
}
