package main

import (
	"context"
	"errors"
	"flag"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// erasedRun is a line of the preview of erase. Scripts depend on its JSON field names.
type erasedRun struct {
	Queue string `json:"queue"`
	ID    string `json:"id"`
}

func eraseCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, ids []string) error {
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		if _, isPartial, _ := listCollectionNames(ctx, a.client.Database(a.dbName), bson.D{}); isPartial {
			a.logf("this user may not list all collections, so descendants are found only in the queues of its role")
		}
		set, isListed := &changeSet{app: a}, map[flow.RunRef]bool{}
		for _, id := range uniqueIDs(ids) {
			if err := set.add(x.planErase(ctx, id, isListed)); err != nil {
				return err
			}
		}
		effect := "be deleted permanently, with all descendants (" + pluralize(len(isListed), "run", "runs") + " in all)"
		return set.apply(ctx, plannedChange{effectDescription: effect})
	}
}

// planErase prints the runs that erasing id would delete, except those in isListed, and adds them there.
func (x *executionBackend) planErase(ctx context.Context, id string, isListed map[flow.RunRef]bool) (itemChange, error) {
	a := x.app
	runs, err := x.engine.PreviewErase(ctx, id)
	if errors.Is(err, mongostore.ErrNotFound) {
		return nil, a.executionNotFoundError(ctx, id)
	} else if err != nil {
		return nil, a.skipIfRunRejects(id, skipIfRefused(err, "so nothing of "+a.nameItem(id)+" is erased"))
	}
	for _, run := range slices.DeleteFunc(runs, func(run flow.RunRef) bool { return isListed[run] }) {
		if isListed[run] = true; !a.jsonOutput {
			a.printf("%s %s\n", a.queueFlag(run.Queue), shellQuoteID(run.ID))
		} else if err := a.printJSON(erasedRun(run)); err != nil {
			return nil, err
		}
	}
	return func(ctx context.Context) error {
		err := x.engine.Erase(ctx, id)
		if err == nil || errors.Is(err, mongostore.ErrNotFound) { // the run was a descendant of an earlier argument
			return nil
		}
		a.logf("%s may be partly erased; repeat the command", a.nameItem(id))
		return skipIfRefused(err, "")
	}, nil
}
