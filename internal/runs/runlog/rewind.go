package runlog

import (
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// AfterRewind returns the Stream of a run whose rewind has dropped the given checkpoints. It adds the dropped steps that have emitted items
// to Stream.Unresolved. When such a step runs again, the Writer therefore tells readers to discard the step's items from before the rewind.
func (s *Streams) AfterRewind(ctx context.Context, g GenerationID, old runformat.Stream, dropped []*Checkpoint) (runformat.Stream, error) {
	if !old.Exists() {
		return old, nil
	}
	w := s.NewWriter(nil, g, old, time.Time{}, false)
	err := w.readLogEnd(ctx) // otherwise the next generation would never discard the items that a crashed process has written
	for _, cp := range slices.Backward(dropped) {
		step := runformat.ParseCall(cp.Name).Name
		if cp.Role == runformat.UndoRole { // an undo emits under its whole name
			step = cp.Name
		}
		if _, isKnown := w.state.Unresolved[step]; !isKnown && cp.StreamAttempt != 0 {
			w.state.Unresolved = withKey(w.state.Unresolved, step, cp.StreamAttempt)
		}
	}
	w.state.Generation = g.Generation
	w.state.Rewound = w.state.End
	return w.state, err
}
