package monitor

import (
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// runQueue gives access to the runs of one queue of package flow. A part has one if its execution store belongs to a flow.Engine.
type runQueue struct {
	name           string
	key            string       // the value of the query parameter "queue" that selects it
	engine         *flow.Engine // describes and controls runs, but never executes them
	err            error        // the error of flow.New
	queries        *runquery.Queue
	hasCustomCodec bool
	limits         *limits.Set // nil if the queue's name is too long to have limits
}

// openRunQueue returns nil unless store is the result of flow.Engine.Store.
func openRunQueue(store *admin.Executions) *runQueue {
	if store == nil {
		return nil
	}
	origin, name := store.Origin()
	if origin == nil {
		return nil
	}
	q := &runQueue{name: name, queries: runquery.Open(store.Store), hasCustomCodec: store.HasCustomCodec()}
	q.engine, q.err = flow.New(origin, flow.Options{Queue: name})
	q.limits, _ = limits.Open(store.Store)
	return q
}
