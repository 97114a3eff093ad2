package flow

import (
	"encoding/json"
	"maps"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A run that begins again has all its signals from the start, although they first arrived one by one. So a Select that has chosen a signal
// chooses it again, and a signal that was awaited does not hold an earlier wait as unexpected.

// collectSignals sets d.signals to the read and the unread signals of the failed period.
func (d *redo) collectSignals() error {
	wasAwaited := map[string]bool{}
	for _, cp := range d.stored {
		if cp.Kind == runlog.KindSignal {
			wasAwaited[runformat.ParseCall(cp.Name).Name] = true
		} else {
			wasAwaited[chosenSignal(cp)] = true
		}
	}
	d.signals = d.signalsAfterDrop()
	for i, s := range d.signals {
		d.signals[i].AfterCancel = false
		d.signals[i].Excused = s.Excused || wasAwaited[s.Name]
	}
	if !areWithinSignalLimits(d.signals, 2) {
		return refuse("run %q cannot hold the %d signals that it has received; %s", d.run.ID, len(d.signals), otherRemedy)
	}
	return nil
}

// record returns the value of run.Redone for the generation next. It includes the earlier record, because the failed period may have ended
// before it reached the waits of its predecessor.
func (d *redo) record(next bson.ObjectID) runformat.Redo {
	earlier := d.run.CurrentRedo()
	choices := maps.Clone(earlier.Choices)
	for _, cp := range d.stored {
		if name := chosenSignal(cp); name != "" {
			choices = withKey(choices, cp.Name, name)
		}
	}
	return runformat.Redo{ValidIn: next, Count: earlier.Count + 1, Choices: choices}
}

// chosenSignal returns the name of a signal if cp belongs to a Select that has chosen one, and otherwise "".
func chosenSignal(cp *checkpoint) string {
	var winner string
	if runformat.ParseCall(cp.Name).Kind != runformat.SelectKind || json.Unmarshal([]byte(cp.Data.JSON), &winner) != nil {
		return ""
	}
	if name, isSignal := strings.CutPrefix(winner, runformat.SignalKind.Call("")); isSignal {
		return name
	}
	return ""
}

// sourcesByPriority returns the sources of w in the order in which they win. A signal that w has chosen before a redo comes first.
func (r *run) sourcesByPriority(w waitCall) []source {
	sources := w.allSources()
	chosen, hasChosen := r.CurrentRedo().Choices[w.name]
	if !hasChosen {
		return sources
	}
	i := slices.IndexFunc(sources, func(s source) bool { return s.signalName == chosen })
	if i < 0 {
		return sources
	}
	return slices.Concat(sources[i:i+1], sources[:i], sources[i+1:])
}
