package main

import (
	"fmt"
	"strings"
	"time"

	"github.com/execstore/mongostore"
)

// These are the execution statuses. The store treats DONE and CANCELLED as finished.
const (
	statusActive    = "ACTIVE"
	statusDone      = "DONE"
	statusCancelled = "CANCELLED"
)

// Machine is an execution that is a state machine.
type Machine interface {
	mongostore.Execution
	// Handle applies s.Event, and reports whether the current node has a transition for it. Handle must
	// change only the machine and the Step, because it runs again after a version conflict. The engine
	// deduplicates events, so Handle does not have to.
	Handle(s *Step) bool
}

// machines maps a kind, which is the part of an execution ID before the first colon, to its constructor.
var machines = map[string]func() Machine{
	"order":   func() Machine { return new(Order) },
	"account": func() Machine { return new(Account) },
	"parcel":  func() Machine { return new(Parcel) },
}

func kindOf(id string) string {
	kind, _, _ := strings.Cut(id, ":")
	return kind
}

func newMachine(id string) (Machine, error) {
	construct, ok := machines[kindOf(id)]
	if !ok {
		return nil, fmt.Errorf("no machine for execution %q", id)
	}
	return construct(), nil
}

// transitions maps the current node and the event name to the action of a machine of type M.
type transitions[M mongostore.Execution] map[string]map[string]func(M, *Step)

func (t transitions[M]) apply(m M, s *Step) bool {
	act, ok := t[m.ExecutionHeader().ActivePath][s.Event.Name]
	if ok {
		act(m, s)
	}
	return ok
}

// Event is a message between executions. Starting an execution and firing a timer are events too.
type Event struct {
	Name   string        `json:"name"`
	Order  string        `json:"order,omitempty"` // ID of the order that the event concerns
	From   string        `json:"from,omitempty"`
	Amount int64         `json:"amount,omitempty"` // cents
	Payer  string        `json:"payer,omitempty"`
	Region string        `json:"region,omitempty"`
	Takes  time.Duration `json:"takes,omitempty"`
	Plan   *Plan         `json:"plan,omitempty"`
}

// timeoutEvent returns the name of the event that is delivered when the timer at path fires.
func timeoutEvent(path string) string { return "timeout " + path }

// Step gives a machine the current event and collects the machine's effects, which are then written in one
// commit.
type Step struct {
	Event Event
	Now   time.Time

	header  *mongostore.Header
	changes *mongostore.Changes
	notes   []string // descriptions of the actions, for the trace
}

// GoTo moves the machine to node.
func (s *Step) GoTo(node string) {
	s.header.Status = statusActive
	s.header.ActivePath = node
}

// Finish ends the machine.
func (s *Step) Finish(status, outcome string) {
	s.header.Status = status
	s.header.Outcome = outcome
	s.header.ActivePath = ""
	s.note("%s: %s", status, outcome)
}

// Send emits ev for another execution.
func (s *Step) Send(to string, ev Event) {
	ev.From = s.header.ID
	s.changes.Emits = append(s.changes.Emits, mongostore.Emit{TargetID: to, Event: ev})
	s.note("sends %s to %s", ev.Name, to)
}

// Post emits ev without a target execution. The relay records such events in the ledger.
func (s *Step) Post(ev Event) {
	ev.From = s.header.ID
	s.changes.Emits = append(s.changes.Emits, mongostore.Emit{Event: ev})
	s.note("posts %s of %s", ev.Name, formatCents(ev.Amount))
}

// Spawn requests a child execution that starts at the node root with the event first.
func (s *Step) Spawn(child, root string, first Event) {
	s.changes.Spawns = append(s.changes.Spawns, mongostore.Spawn{ChildID: child, RootPath: root, Input: first})
	s.note("spawns %s", child)
}

// SetTimer arms the timer at path.
func (s *Step) SetTimer(path string, after time.Duration) {
	s.changes.Timers = append(s.changes.Timers, mongostore.TimerOp{Path: path, FireAt: s.Now.Add(after)})
	s.note("sets timer %s for %v", path, after)
}

// CancelTimer cancels the timer at path.
func (s *Step) CancelTimer(path string) {
	s.changes.Timers = append(s.changes.Timers, mongostore.TimerOp{Path: path, Cancel: true})
}

func (s *Step) note(format string, args ...any) {
	s.notes = append(s.notes, fmt.Sprintf(format, args...))
}

func formatCents(cents int64) string { return fmt.Sprintf("%d.%02d", cents/100, cents%100) }
