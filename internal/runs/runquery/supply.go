package runquery

import (
	"fmt"
	"time"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Supply is the plan of flow.Engine.SupplySignal, and its preview.
type Supply struct {
	Waits []string  // the pending waits for the signal
	At    time.Time // the latest time, up to now, at which the signal is timely
	// Holder is the name of the signals that hold the wait. They are discarded if IsUnreadable is set, and are otherwise excused.
	Holder       string
	IsUnreadable bool
	Notes        []string // the consequences, for an operator
	Token        string   // changes with the held wait and the signals that hold it
}

// Holds reports whether s is one of the signals that hold the wait.
func (p Supply) Holds(run *runformat.State, s runformat.Signal) bool {
	return s.Name == p.Holder && !run.IsRequest(s) && (p.IsUnreadable && s.Error != "" || !p.IsUnreadable && !s.Excused)
}

// PlanSupply returns a Refusal unless run has a held wait, and a signal with the given name can be supplied for it.
func PlanSupply(id string, run *runformat.State, name string, now time.Time) (Supply, error) {
	wait, holder, isUnreadable := run.HeldWait()
	p := Supply{Holder: holder, IsUnreadable: isUnreadable, At: now, Waits: run.WaitsForSignal(name)}
	var holders, others int
	for _, s := range run.Signals {
		if p.Holds(run, s) {
			holders++
			p.Token = fmt.Sprint(run.Generation.Hex(), "-", s.Number, "-", holders)
		} else if s.Name == name {
			others++
		}
	}
	switch {
	case holders == 0:
		return Supply{}, Refusal(fmt.Sprintf("no signal holds a wait of run %q; the signal may have been supplied already", id))
	case len(p.Waits) == 0:
		return Supply{}, Refusal(fmt.Sprintf("run %q does not wait for the signal %q; its held wait is %q", id, name, wait))
	case isUnreadable && holder != name: // otherwise an approval would overrule a malformed rejection
		return Supply{}, Refusal(fmt.Sprintf("run %q cannot read the signal %q; supply that signal, or discard it first", id, holder))
	}
	for _, limit := range []time.Time{run.SignalDeadline(name), run.CurrentCancellation().At, run.Deadline, run.Parent.Deadline} {
		if last := limit.Add(-time.Millisecond); !limit.IsZero() && last.Before(p.At) {
			p.At = last
		}
	}
	p.addNotes(run, name, holders, others, now)
	return p, nil
}

func (p *Supply) addNotes(run *runformat.State, name string, holders, others int, now time.Time) {
	note := "The run keeps %s %q unread, which then holds no wait."
	noun := "unexpected signal"
	if p.IsUnreadable {
		note = "The run discards %s %q."
		noun = "unreadable signal"
	}
	p.Notes = append(p.Notes, fmt.Sprintf(note, admin.Pluralize(holders, noun, noun+"s"), p.Holder))
	if others > 0 {
		const format = "It keeps %s %q, which a later wait for that name would read."
		p.Notes = append(p.Notes, fmt.Sprintf(format, admin.Pluralize(others, "other signal", "other signals"), name))
	}
	if run.IsCancelledFor(name, now) {
		p.Notes = append(p.Notes, "The run was cancelled or has timed out. "+
			"It reads the signal, is cancelled at its next step or wait, and may then undo its actions.")
	}
}
