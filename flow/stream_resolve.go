package flow

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/execstore/mongostore/internal/runformat"
)

// closeLog compares the attempts in the log with the checkpoints, once all steps have returned. The two can disagree, because
// the checkpoint of a former lease holder may win although a later attempt has replaced its items.
func (a *activation) closeLog(o outcome) error {
	w := &a.stream
	if err := a.flushAllEntries(); err != nil || !w.exists.Load() || a.hasFailed() && !o.returned {
		return nil // a failed write has failed the activation, and the next one continues from the stored state
	}
	ctx, cancel := a.writeContext()
	defer cancel()
	unresolved, err := a.unresolvedAttemptsInLog(ctx)
	if err != nil {
		return err
	}
	for _, step := range slices.Sorted(maps.Keys(unresolved)) {
		cp := a.history.get(runformat.StepCall(step, a.initial.Resumes[step]))
		switch {
		case cp == nil && o.returned: // after a crash or a deploy, the function has not called the step again
			err = a.restoreAttempt(ctx, step, 0)
		case cp == nil: // a retry will discard the items
			continue
		case cp.kind == kindError && cp.streamAttempt != unresolved[step]: // Resume would discard the wrong attempt
			err = a.restoreAttempt(ctx, step, 0)
		case cp.kind == kindResult && cp.streamAttempt != unresolved[step]:
			err = a.restoreAttempt(ctx, step, cp.streamAttempt)
		}
		if err != nil {
			return err
		}
		w.withState(func() { delete(w.state.Unresolved, step) })
	}
	return nil
}

func (w *logWriter) withState(change func()) {
	w.sending.Lock()
	defer w.sending.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()
	change()
}

// unresolvedAttemptsInLog returns a copy of Stream.Unresolved. It first reads the log if another process may have written to it.
func (a *activation) unresolvedAttemptsInLog(ctx context.Context) (map[string]int64, error) {
	w := &a.stream
	w.sending.Lock()
	defer w.sending.Unlock()
	if !a.beganClean {
		w.isCurrent = false
		if err := a.prepareWrite(ctx); err != nil {
			return nil, err
		}
	}
	return maps.Clone(w.state.Unresolved), nil
}

// restoreAttempt discards the step's latest items, and appends those of an earlier attempt again. attempt is 0 if that has none.
func (a *activation) restoreAttempt(ctx context.Context, step string, attempt int64) (err error) {
	w, em := &a.stream, &emitter{activation: a, step: step}
	var log logID
	var end int64
	w.withState(func() {
		log, end = a.logID(), w.state.End
		a.addEntryLocked(logEntry{emitter: em})
	})
	if attempt != 0 {
		err = a.copyItems(ctx, em, log, attempt, end)
	}
	return cmp.Or(err, a.flushEntries(em.lastEntry))
}

func (a *activation) copyItems(ctx context.Context, em *emitter, log logID, attempt, end int64) error {
	first, _, err := a.checkpoints.findChunk(ctx, log, attempt)
	if err != nil {
		return err
	}
	return a.checkpoints.forEachChunk(ctx, log, first-1, nil, func(c *chunk) bool {
		for _, item := range c.items {
			if item.attempt == attempt && (item.discard || a.bufferItem(em, item.data) != nil) { // the caller's flush reports the error
				return false
			}
		}
		return c.last() < end
	})
}
