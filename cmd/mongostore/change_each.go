package main

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/execstore/mongostore"
)

// itemChange changes one execution, run or delivery. It returns a skipError if it changed nothing.
type itemChange func(ctx context.Context) error

// skipError says why one item is left unchanged. Unlike other errors, it does not stop the changes of other items.
type skipError struct{ exitError }

// needsNoChange returns the skipError for an item that is already as the user wants it. The command still succeeds.
func needsNoChange(reason, hint string) error { return &skipError{exitError{exitOK, reason, hint}} }

// cannotChange returns the skipError for an item whose state rules the change out. The command then fails.
func cannotChange(reason, hint string) error {
	return &skipError{exitError{exitProblemFound, reason, hint}}
}

// changeSet collects the changes of separate items, and reports the items that it skips.
type changeSet struct {
	app     *app
	changes []itemChange
	refusal *exitError // the latest skipError with a nonzero exit code; the command returns it as its error
}

// add takes the results of planning one item. If err is nil, it records the change. If err is a skipError, it reports the skip and returns
// nil. It returns any other error.
func (s *changeSet) add(change itemChange, err error) error {
	if err != nil {
		return s.reportSkip(err)
	}
	s.changes = append(s.changes, change)
	return nil
}

func (s *changeSet) reportSkip(err error) error {
	var skip *skipError
	switch {
	case !errors.As(err, &skip):
		return err
	case skip.exitCode == exitOK:
		s.app.logf("%s", skip)
	default:
		s.flushRefusal()
		s.refusal = &skip.exitError
	}
	return nil
}

func (s *changeSet) flushRefusal() {
	if s.refusal != nil {
		s.app.logf("%s", s.refusal)
	}
	s.refusal = nil
}

// apply previews and performs the changes as applyChange does.
func (s *changeSet) apply(ctx context.Context, c plannedChange) error {
	if len(s.changes) == 0 && s.refusal != nil {
		return s.refusal
	}
	var done atomic.Int64
	c.affectedCount = int64(len(s.changes))
	c.doneCount = &done
	c.perform = func(ctx context.Context) (int64, error) {
		for _, change := range s.changes {
			if err := change(ctx); err == nil {
				done.Add(1)
			} else if err := s.reportSkip(err); err != nil {
				return done.Load(), err
			}
		}
		return done.Load(), nil
	}
	err := s.app.applyChange(ctx, c)
	if err == nil && s.refusal != nil {
		return s.refusal
	}
	s.flushRefusal()
	return err
}

// applyEach applies changes that need no further checks.
func (a *app) applyEach(ctx context.Context, c plannedChange, changes ...itemChange) error {
	return (&changeSet{app: a, changes: changes}).apply(ctx, c)
}

// executionPlanner decides how to change an execution. The returned closure must not capture the inspection. All changes are planned before
// the first is applied, so the documents of all selected executions would otherwise be in memory at once.
type executionPlanner func(x *executionBackend, in *mongostore.Inspection) (itemChange, error)

// changeExecutions plans a change for each selected execution, and then applies the changes. An element of ids is the ID of an execution or
// of one of its entries. An unknown execution stops the command before anything is changed.
func (a *app) changeExecutions(ctx context.Context, ids []string, effect string, plan executionPlanner) error {
	x, err := a.openExecutions(ctx)
	if err != nil {
		return err
	}
	return x.changeEach(ctx, ids, effect, plan)
}

func (x *executionBackend) changeEach(ctx context.Context, ids []string, effect string, plan executionPlanner) error {
	a := x.app
	set := &changeSet{app: a}
	seen := map[string]bool{}
	for _, id := range uniqueIDs(ids) {
		in, err := x.inspectByExecutionOrEntryID(ctx, id)
		switch {
		case errors.Is(err, mongostore.ErrNotFound):
			err = a.executionNotFoundError(id)
		case err != nil || seen[in.Summary.ID]:
		case in.Summary.ID != id && !hasEntry(in, id):
			err = set.reportSkip(&skipError{exitError{exitNotFound, "entry " + shellQuoteID(id) + " is not pending", "see " + a.suggest("show", in.Summary.ID)}})
		default:
			seen[in.Summary.ID] = true
			err = set.add(plan(x, in))
		}
		if err != nil {
			return err
		}
	}
	return set.apply(ctx, plannedChange{effectDescription: effect})
}

func hasEntry(in *mongostore.Inspection, id string) bool {
	return slices.Contains(idsOf(append(pendingEntries(in), deadEntries(in)...)), id)
}

func deadEntries(in *mongostore.Inspection) (all []pendingOrDeadEntry) {
	for _, l := range in.Dead {
		all = append(all, entryFromDeadLetter(l))
	}
	return all
}

type deliveryPlanner func(*outboxBackend, pendingOrDeadEntry) (itemChange, error)

// changeDeliveries is changeExecutions for outbox deliveries.
func (a *app) changeDeliveries(ctx context.Context, ids []string, effect string, plan deliveryPlanner) error {
	d, err := a.openOutbox(ctx)
	if err != nil {
		return err
	}
	set := &changeSet{app: a}
	for _, id := range uniqueIDs(ids) {
		e, err := d.findDelivery(ctx, id)
		if err != nil {
			return d.explainMissingEntry(ctx, id, err)
		}
		if err := set.add(plan(d, e)); err != nil {
			return err
		}
	}
	return set.apply(ctx, plannedChange{effectDescription: effect})
}

// changeByID returns an itemChange that calls a method such as Store.Pause with id. If the method reports that it changed nothing, the
// itemChange returns ifUnchanged.
func (a *app) changeByID(method func(context.Context, string) (bool, error), id string, ifUnchanged error) itemChange {
	return func(ctx context.Context) error {
		switch changed, err := method(ctx, id); {
		case errors.Is(err, mongostore.ErrNotFound):
			return &skipError{exitError{exitNotFound, a.nameItem(id) + " no longer exists", ""}}
		case err != nil || changed:
			return err
		}
		return ifUnchanged
	}
}

// forOneDelivery adapts a method of the outbox store for changeByID.
func forOneDelivery(method func(context.Context, ...string) (int, error)) func(context.Context, string) (bool, error) {
	return func(ctx context.Context, id string) (bool, error) {
		n, err := method(ctx, id)
		return n > 0, err
	}
}

// uniqueIDs removes duplicates from ids and keeps their order.
func uniqueIDs(ids []string) (all []string) {
	seen := make(map[string]bool, len(ids))
	for _, id := range ids {
		if !seen[id] {
			seen[id] = true
			all = append(all, id)
		}
	}
	return all
}
