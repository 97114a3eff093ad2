package limits

import (
	"cmp"
	"context"
	"slices"
)

// Slot describes one slot in use: the ID of the run that holds it, and the key of its ticket.
type Slot struct{ Run, Key string }

// Slots returns the slots in use of a limit, sorted by key and run ID. A run appears once for each slot that it or its steps hold. Returns
// ErrNotFound if the limit is not stored, and ErrDamaged if it is damaged.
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
