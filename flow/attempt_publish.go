package flow

import (
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runformat"
)

// This file stores which attempts are in progress, so that Describe can show slow steps. They are written into the lease, and vanish when
// it ends. A commit instead would rewrite the whole snapshot, and conflict with concurrent signals and cancellations.

const (
	minPublishedAttemptAge = time.Second
	publishInterval        = 2 * time.Second
	maxPublishedAttempts   = 20
)

// publishAttempts writes the list of slow attempts into the lease, if that list has changed. A step that has since stored its checkpoint
// needs no write, because Describe leaves it out anyway.
func (w *watcher) publishAttempts() error {
	now := w.now()
	if now.Sub(w.publishedAt) < publishInterval {
		return nil
	}
	w.published = slices.DeleteFunc(w.published, func(p runformat.Attempt) bool { return w.history.Get(p.Name) != nil })
	slow := w.attempts.slowAttempts(now)
	if slices.Equal(slow, w.published) {
		return nil
	}
	w.publishedAt = now
	err := w.queries.PublishAttempts(w.ctx, w.event, slow)
	if err == nil {
		w.published = slow
	}
	return err
}

// readAttempts returns the published attempts of a run, except those of the steps that have ended.
func (q *queue) readAttempts(ctx context.Context, stored *mongostore.Inspection, ended []*checkpoint) (all []Attempt, _ error) {
	if stored.Summary.Status != runformat.Running || !stored.LeasedUntil.After(q.clock.Now()) {
		return nil, nil
	}
	published, err := q.queries.ReadAttempts(ctx, stored.Summary.ID)
	for _, attempt := range published {
		if !slices.ContainsFunc(ended, func(cp *checkpoint) bool { return cp.Name == attempt.Name }) {
			all = append(all, Attempt(attempt))
		}
	}
	return all, err
}
