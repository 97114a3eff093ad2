package limits

import (
	"cmp"
	"context"
	"slices"
)

// HoldingRun is a run that has at least one slot of a key.
type HoldingRun struct{ Run, Key string }

// HoldingRuns returns the runs that hold slots of a limit, by key and ID. It reads only the limit. Returns ErrNotFound or ErrDamaged.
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
