package flow

import (
	"context"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// DiscardSignals drops all unread signals of a run that have the given name, and wakes the run. A wait that Context.GuardSignals holds for
// those signals can then time out or be cancelled. Description.RejectedSignals lists the latest 20 as dropped. Their keys still
// deduplicate.
//
// DiscardSignals does nothing if the run has no such signal. It keeps the requests of Engine.Ask, whose callers expect a reply. A run that
// is executing notices the call within about a second. If it reads one of the signals before that, the signal is not listed as dropped.
// A Select that has already chosen such a signal keeps its choice, so the wait after it needs another signal.
//
// Returns ErrNotFound if the run does not exist, and ErrFinished if it has finished. Returns ErrInvalid if an argument is invalid or ctx
// has an open transaction.
func (e *Engine) DiscardSignals(ctx context.Context, id, name string) error {
	_, err := engineControl{e}.Discard(ctx, id, name, "")
	return err
}

// discardSignals drops the signals in unread that have the given name and are not requests.
func (r *run) discardSignals(unread []signal, name string) {
	for _, s := range unread {
		if s.Name != name || r.IsRequest(s) {
			continue
		}
		i := slices.IndexFunc(r.Signals, func(stored signal) bool { return stored.Number == s.Number })
		r.Signals[i].Error = strings.TrimSuffix(runformat.DiscardedError+"; "+s.Error, "; ") // Describe lists only the signals with an error
		r.dropSignal(i)
	}
}
