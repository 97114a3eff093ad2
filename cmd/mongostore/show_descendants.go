package main

import (
	"context"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const maxBlockedDescendants = 10

// blockedDescendant is a child, or a descendant of one, that makes no progress. Scripts depend on its JSON field names.
type blockedDescendant struct {
	ID      string `json:"id"`
	Parent  string `json:"parent"`
	Problem string `json:"problem"`         // a key of descendantProblems
	Entry   string `json:"entry,omitempty"` // the ID of the dead letter, or of the stuck entry
	Error   string `json:"error,omitempty"`
	Fix     string `json:"do"` // a command line
}

var descendantProblems = map[string]string{
	"dead": "has a dead letter", "paused": "is paused", "long_running": "has a handler that may be hung", "failing": "is failing",
}

func (a *app) newBlockedDescendant(in *mongostore.Inspection) blockedDescendant {
	s := in.Summary
	why := admin.BlockageOf(in)
	b := blockedDescendant{ID: s.ID, Parent: s.ParentID, Problem: "failing", Fix: a.commandFor("retry", s.ID)}
	if why.Stuck != nil {
		e := entryFromStuckReport(*why.Stuck)
		b.Entry = e.ID
		b.Error = e.Error
	} else if a.useFlow && why.IsRetrying {
		b.Error = why.RetryError
	}
	switch {
	case why.IsPaused:
		b.Problem = "paused"
		b.Fix = a.commandFor("resume", s.ID)
	case why.Dead != nil:
		b.Problem = "dead"
		b.Entry = why.Dead.Entry.EntryID()
		b.Error = why.Dead.Cause
		b.Fix = a.commandForDeadLetters("requeue", s.ID)
	case why.Stuck != nil && !why.Stuck.RunningSince.IsZero():
		b.Problem = "long_running"
		b.Fix = a.commandFor("interrupt", s.ID)
	}
	return b
}

// addBlockedDescendants adds the descendants that make no progress to d. If the execution itself is only waiting, d.Why then names the
// first such descendant, which is the likely cause.
func (d *executionDetails) addBlockedDescendants(ctx context.Context, x *executionBackend) error {
	found, complete, err := x.BlockedDescendants(ctx, d.ID, maxBlockedDescendants)
	if err != nil {
		return err
	}
	for _, in := range found {
		d.BlockedDescendants = append(d.BlockedDescendants, x.app.newBlockedDescendant(in))
	}
	d.MoreDescendants = !complete
	if len(found) == 0 || !d.isIdle(x.app) {
		return nil
	}
	first := d.BlockedDescendants[0]
	d.Why = first.describe(d.ID)
	if first.Error != "" {
		d.Why += ": " + first.Error
	}
	return nil
}

// isIdle reports whether the execution is unfinished, and has nothing to do before a timer or an event arrives.
func (d *executionDetails) isIdle(a *app) bool {
	now := a.now()
	isBusy := d.LeasedUntil.After(now) || len(d.Pending) > 0 && (d.Pending[0].Attempts > 0 || !d.Pending[0].DueAt.After(now))
	isBlocked := len(d.Dead) > 0 || !d.PausedAt.IsZero() || a.useFlow && d.Status == runformat.Retrying
	return d.FinishedAt.IsZero() && !isBusy && !isBlocked
}

func (b blockedDescendant) describe(ancestorID string) string {
	relation := "descendant "
	if b.Parent == ancestorID {
		relation = "child "
	}
	return relation + shellQuoteID(b.ID) + " " + descendantProblems[b.Problem]
}

func (d executionDetails) printBlockedDescendants(a *app) {
	if len(d.BlockedDescendants) > 0 {
		a.printf("\nblocked descendants\n")
	}
	for _, b := range d.BlockedDescendants {
		a.printCall(b.describe(d.ID), b.Error)
		if b.Problem == "dead" || b.Problem == "failing" {
			a.printf("    -> fix the cause, then: %s\n", b.Fix)
		} else {
			a.printf("    -> %s\n", b.Fix)
		}
	}
	if d.MoreDescendants {
		a.printf("\nnot all descendants were checked; see %s and %s\n", a.queueCommand("dead"), a.queueCommand("stuck"))
	}
}
