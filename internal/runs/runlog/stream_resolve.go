package runlog

import (
	"cmp"
	"context"
	"maps"
	"slices"
)

// Resolve corrects the log so that readers keep only the items of the attempt that each step's checkpoint records. Call it once all steps
// have returned and their items are stored. hasReturned says whether the workflow function has returned.
//
// For example, a process that has lost its lease can store a step's checkpoint first, after the new lease holder has discarded that
// process's items and emitted its own. Resolve then discards the newer items, and appends the older ones again.
func (w *Writer) Resolve(checkpointOf func(step string) *Checkpoint, hasReturned bool) error {
	ctx, cancel := w.host.WriteContext()
	defer cancel()
	unresolved, err := w.unresolvedAttemptsInLog(ctx)
	if err != nil {
		return err
	}
	for _, step := range slices.Sorted(maps.Keys(unresolved)) {
		cp := checkpointOf(step)
		switch {
		case cp == nil && hasReturned: // after a crash or a deploy, the function has returned without calling the step again
			err = w.restoreAttempt(ctx, step, 0)
		case cp == nil: // a retry will discard the items
			continue
		case cp.Kind == KindError && cp.StreamAttempt != unresolved[step]: // a later Resume would discard only cp's items
			err = w.restoreAttempt(ctx, step, 0)
		case cp.Kind == KindCancelled && unresolved[step] != 0 && unresolved[step] <= w.state.Rewound: // the items predate a rewind
			err = w.restoreAttempt(ctx, step, 0)
		case cp.Kind == KindResult && cp.StreamAttempt != unresolved[step]:
			err = w.restoreAttempt(ctx, step, cp.StreamAttempt)
		}
		if err != nil {
			return err
		}
		w.withState(func() { delete(w.state.Unresolved, step) })
	}
	return nil
}

func (w *Writer) withState(change func()) {
	w.sending.Lock()
	defer w.sending.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()
	change()
}

// unresolvedAttemptsInLog returns a copy of Stream.Unresolved. It first reads the log if another process may have written to it.
func (w *Writer) unresolvedAttemptsInLog(ctx context.Context) (map[string]int64, error) {
	w.sending.Lock()
	defer w.sending.Unlock()
	if !w.beganClean {
		w.isCurrent = false
		if err := w.prepareWrite(ctx); err != nil {
			return nil, err
		}
	}
	return maps.Clone(w.state.Unresolved), nil
}

// restoreAttempt discards the step's latest items, and appends those of an earlier attempt again. If attempt is 0, it only discards.
func (w *Writer) restoreAttempt(ctx context.Context, step string, attempt int64) (err error) {
	em := &Emitter{writer: w, step: step}
	var log logID
	var end int64
	w.withState(func() {
		log = w.logID()
		end = w.state.End
		w.addEntryLocked(logEntry{emitter: em})
	})
	if attempt != 0 {
		err = w.copyItems(ctx, em, log, attempt, end)
	}
	return cmp.Or(err, w.flushEntries(em.lastEntry))
}

func (w *Writer) copyItems(ctx context.Context, em *Emitter, log logID, attempt, end int64) error {
	first, _, err := w.streams.Store.findChunk(ctx, log, attempt)
	if err != nil {
		return err
	}
	return w.streams.Store.forEachChunk(ctx, log, first-1, nil, func(c *chunk) bool {
		for _, item := range c.items {
			if item.Attempt == attempt && (item.Discard || em.Emit(item.Data) != nil) { // the caller's flush reports the error
				return false
			}
		}
		return c.last() < end
	})
}
