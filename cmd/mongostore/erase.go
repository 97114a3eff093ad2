package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// erasedRun is a line of the preview of erase. Scripts depend on its JSON field names.
type erasedRun struct {
	Queue string `json:"queue"`
	ID    string `json:"id"`
}

var eraseCmd = subcommand{
	name:         "erase",
	argsSynopsis: "RUN...",
	minArgs:      1,
	maxArgs:      -1,
	defineFlags:  eraseCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "delete finished workflow runs with all their descendants",
	help: `  It lists the runs of all queues that it would delete, and refuses if one is
  unfinished. After an error, repeat it.
  Example: mongostore list -flow -label customer=42 -ids | mongostore erase -
`,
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
		set := &changeSet{app: a}
		all := []flow.RunRef{}
		for _, id := range uniqueIDs(ids) {
			runs, err := x.previewErase(ctx, id)
			if err := set.add(func(ctx context.Context) error { return x.erase(ctx, id) }, err); err != nil {
				return err
			}
			all = append(all, runs...)
		}
		count, err := a.printErasedRuns(all)
		if err != nil {
			return err
		}
		effect := "be deleted permanently, with all descendants (" + pluralize(count, "run", "runs") + " in all)"
		return set.apply(ctx, plannedChange{effectDescription: effect})
	}
}

func (x *executionBackend) previewErase(ctx context.Context, id string) ([]flow.RunRef, error) {
	a := x.app
	switch runs, err := x.engine.PreviewErase(ctx, id); {
	case errors.Is(err, mongostore.ErrNotFound):
		return nil, a.executionNotFoundError(id)
	case errors.Is(err, mongostore.ErrConflict):
		return nil, cannotChange("cannot erase "+a.nameItem(id)+": "+strings.Replace(err.Error(), mongostore.ErrConflict.Error()+": ", "", 1), "")
	default:
		return runs, a.skipIfRunRejects(id, err)
	}
}

// printErasedRuns prints each run once, although an argument may be a descendant of another.
func (a *app) printErasedRuns(runs []flow.RunRef) (count int, err error) {
	isPrinted := map[flow.RunRef]bool{}
	for _, run := range runs {
		switch {
		case isPrinted[run]:
		case a.jsonOutput:
			err = cmp.Or(err, a.printJSON(erasedRun(run)))
		default:
			a.printf("%s %s\n", a.queueFlag(run.Queue), shellQuoteID(run.ID))
		}
		isPrinted[run] = true
	}
	return len(isPrinted), err
}

func (x *executionBackend) erase(ctx context.Context, id string) error {
	err := x.engine.Erase(ctx, id)
	if err == nil || errors.Is(err, mongostore.ErrNotFound) { // the run may have been erased as a descendant of an earlier argument
		return nil
	}
	x.app.logf("%s may be partly erased; repeat the command", x.app.nameItem(id))
	return skipIfRefused(err, "")
}
