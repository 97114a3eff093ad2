package stored

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Queue holds the values that ReadFlow reads from one queue.
type Queue struct {
	Runs   map[string]wf.Run   // by ID
	Rows   []wf.Summary        // the unfiltered list
	Listed map[string][]string // run IDs by filter name
}

var runFilters = map[string]mongostore.ListOptions{
	"suspended": {Statuses: []string{"WAITING", "RETRYING"}}, "schedule": {DefinitionID: "schedule tick"}, "paused": {Paused: true},
	"children": {ParentID: "awaits-child"}, "charged": {Labels: map[string]string{"step": "charge"}}, "finished": {FinishedBefore: Now},
}

// ReadFlow calls List, Describe and Result for the runs with a prefix, as of Now. It returns the values by queue.
func ReadFlow(ctx context.Context, db *mongo.Database, prefix string) (map[string]Queue, error) {
	app, err := OpenFlow(db, prefix, mongostoretest.NewClock(Now), wf.Options{})
	if err != nil {
		return nil, err
	}
	queues := map[string]Queue{}
	for _, name := range wf.Queues {
		if queues[name], err = readQueue(ctx, app, name); err != nil {
			break
		}
	}
	return queues, errors.Join(err, app.Close(ctx))
}

func readQueue(ctx context.Context, app *wf.App, name string) (q Queue, err error) {
	q = Queue{Runs: map[string]wf.Run{}, Listed: map[string][]string{}}
	if q.Rows, err = app.List(ctx, name, mongostore.ListOptions{}); err != nil {
		return q, err
	}
	for _, row := range q.Rows {
		if q.Runs[row.ID], err = app.Read(ctx, name, row.ID); err != nil {
			return q, err
		}
	}
	for filter, opts := range runFilters {
		rows, err := app.List(ctx, name, opts)
		if err != nil {
			return q, err
		}
		for _, row := range rows {
			q.Listed[filter] = append(q.Listed[filter], row.ID)
		}
	}
	return q, nil
}
