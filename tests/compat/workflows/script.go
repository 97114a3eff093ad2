package workflows

import (
	"fmt"
	"hash/crc32"
	"time"
)

// Script is the input of a run. The run's result is its trail: a word for each step, signal, timeout and child.
type Script struct {
	Calls []Call `json:"calls"`
	// Undo is the compensation after a cancellation.
	Undo []Call `json:"undo,omitempty"`
	// Trail is the trail of the earlier generations.
	Trail []string `json:"trail,omitempty"`
}

// NewScript returns a script that makes the calls in order.
func NewScript(calls ...Call) Script { return Script{Calls: calls} }

// WithUndo returns s with a compensation.
func (s Script) WithUndo(calls ...Call) Script {
	s.Undo = calls
	return s
}

// Digest returns a short text itself, and the size and checksum of a long one.
func Digest(text string) string {
	if len(text) <= 32 {
		return text
	}
	return fmt.Sprintf("%d/%08x", len(text), crc32.ChecksumIEEE([]byte(text)))
}

// Call is one call of package flow. Its name has no spaces. A step's name is unique across all generations of its run.
type Call struct {
	Kind     string        `json:"kind"`
	Name     string        `json:"name,omitempty"`
	For      time.Duration `json:"for,omitempty"`
	Queue    string        `json:"queue,omitempty"`
	Branches [][]Call      `json:"branches,omitempty"`
	Calls    []Call        `json:"calls,omitempty"`
}

// Step is a step that succeeds.
func Step(name string) Call { return Call{Kind: "step", Name: name} }

// Payment is a step with IgnoreCancel that succeeds.
func Payment(name string) Call { return Call{Kind: "payment", Name: name} }

// Flaky is a step whose first attempt fails.
func Flaky(name string) Call { return Call{Kind: "flaky", Name: name} }

// Broken is a step that fails permanently until Effects.Repair.
func Broken(name string) Call { return Call{Kind: "broken", Name: name} }

// Transaction is a transactional step that adds an entry to the ledger.
func Transaction(name string) Call { return Call{Kind: "transaction", Name: name} }

// Signal waits for a signal. It adds the Digest of the payload to the trail, or "timeout".
func Signal(name string, timeout time.Duration) Call {
	return Call{Kind: "signal", Name: name, For: timeout}
}

// Guard calls GuardSignals in a release that has it, where it needs SetStrict. The current code always guards its waits.
func Guard() Call { return Call{Kind: "guard"} }

// Sleep sleeps for d.
func Sleep(name string, d time.Duration) Call { return Call{Kind: "sleep", Name: name, For: d} }

// Parallel runs branches, and adds their trails in order.
func Parallel(branches ...[]Call) Call { return Call{Kind: "parallel", Branches: branches} }

// Child runs a child with the ID "<parent>/<name>", and adds its trail in parentheses.
func Child(queue, name string, calls ...Call) Call {
	return Call{Kind: "child", Name: name, Queue: queue, Calls: calls}
}

// Continue continues as new with the calls.
func Continue(calls ...Call) Call { return Call{Kind: "continue", Calls: calls} }

// Bug blocks the run in an App with Options.HasBug.
func Bug() Call { return Call{Kind: "bug"} }
