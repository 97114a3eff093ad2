package limits

import (
	"cmp"
	"context"
	"slices"
)

// Slot is a slot in use.
type Slot struct{ Run, Key string }

// Slots returns the slots that Use.Holders counts, by key and run. A run with several steps can have several.
// Returns ErrNotFound or ErrDamaged.
func (s *Set) Slots(ctx context.Context, name string) (slots []Slot, _ error) {
	l, err := s.loadLimit(ctx, name)
	if err != nil {
		return nil, err
	}
	for _, h := range l.Holders {
		slots = append(slots, Slot{Run: h.Run, Key: h.Key})
	}
	slices.SortFunc(slots, func(a, b Slot) int { return cmp.Or(cmp.Compare(a.Key, b.Key), cmp.Compare(a.Run, b.Run)) })
	return slots, nil
}
