package runlog

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/runformat"
)

const maxCopiesPerInsert = 1000

// Copy stores the checkpoints of src that dst lacks in dst's generation, and adds them to dst.
func (s *Store) Copy(ctx context.Context, src, dst *History) error {
	missing := slices.DeleteFunc(slices.Collect(maps.Values(src.All())), func(cp *Checkpoint) bool { return dst.Get(cp.Name) != nil })
	for series := range slices.Chunk(missing, maxCopiesPerInsert) {
		if err := s.InsertInOrder(ctx, dst.ID, series); err != nil {
			return err
		}
		for _, cp := range series {
			dst.Add(cp)
		}
	}
	return nil
}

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
	w.state.Generation = g.Generation
	return w.state, err
}
