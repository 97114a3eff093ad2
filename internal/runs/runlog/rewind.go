package runlog

import (
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// AfterRewind returns a run's Stream with the items of the dropped checkpoints unresolved, so that the next attempts discard them.
func (s *Streams) AfterRewind(ctx context.Context, g GenerationID, old runformat.Stream, dropped []*Checkpoint) (runformat.Stream, error) {
	if !old.Exists() {
		return old, nil
	}
	w := s.NewWriter(nil, g, old, time.Time{}, false)
	err := w.readLogEnd(ctx) // the next generation would ignore the items of a crashed process
	for _, cp := range slices.Backward(dropped) {
		step := runformat.ParseCall(cp.Name).Name
		if _, isKnown := w.state.Unresolved[step]; !isKnown && cp.StreamAttempt != 0 {
			w.state.Unresolved = withKey(w.state.Unresolved, step, cp.StreamAttempt)
		}
	}
	w.state.Generation, w.state.Rewound = g.Generation, w.state.End
	return w.state, err
}
