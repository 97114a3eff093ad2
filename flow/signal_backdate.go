package flow

import (
	"cmp"
	"context"
	"time"

	"github.com/execstore/mongostore"
)

// Backdate implements runquery.Control. It moves the time of the run's signals with the given name back to at, so that a wait accepts them
// as sent before its deadline. Sending a new signal with an early time would not work if the sender has already repeated its own: the late
// signal would hide the new one, and a later wait would receive a duplicate.
func (e engineControl) Backdate(ctx context.Context, id, name string, at time.Time) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err = cmp.Or(err, validateName("name", name)); err != nil {
		return err
	}
	return e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		for i, s := range r.Signals {
			if s.Name == name && !s.At.Before(at) {
				r.Signals[i].At = at.UTC()
				r.Signals[i].Backdated = true
			}
		}
		r.forceWake(ch)
		return nil
	})
}
