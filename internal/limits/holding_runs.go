package limits

import (
	"cmp"
	"context"
	"slices"
)

// HoldingRun names a run, and a key under which the run holds at least one slot.
type HoldingRun struct{ Run, Key string }

// HoldingRuns returns the runs that hold slots of a limit, sorted by key and run ID. It reads the limit's document, not the runs. Returns
// ErrNotFound if the limit is not stored, and ErrDamaged if it is damaged.
func (s *Set) HoldingRuns(ctx context.Context, name string) (runs []HoldingRun, _ error) {
	l, err := s.loadLimit(ctx, name)
	if err != nil {
		return nil, err
	}
	for _, h := range l.Holders {
		runs = append(runs, HoldingRun{h.Run, h.Key})
	}
	slices.SortFunc(runs, func(a, b HoldingRun) int { return cmp.Or(cmp.Compare(a.Key, b.Key), cmp.Compare(a.Run, b.Run)) })
	return slices.Compact(runs), nil
}
