package flow

import (
	"cmp"
	"context"
	"time"

	"github.com/execstore/mongostore"
)

// Backdate implements runquery.Control. It changes stored signals instead of sending one, because a sender may have repeated its signal
// already. That late signal would hide a new one, and a later wait would take it as a duplicate.
func (e engineControl) Backdate(ctx context.Context, id, name string, at time.Time) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err = cmp.Or(err, validateName("name", name)); err != nil {
		return err
	}
	return e.update(ctx, id, func(r *run, ch *mongostore.Changes) error {
		for i, s := range r.Signals {
			if s.Name == name && s.At.After(at) {
				r.Signals[i].At = at.UTC()
			}
		}
		r.forceWake(ch)
		return nil
	})
}
