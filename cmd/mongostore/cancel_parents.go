package main

import "context"

// warnOfParents says which parents can fail if the runs with these IDs are stopped.
func (x *executionBackend) warnOfParents(ctx context.Context, ids []string) error {
	parents, err := x.runQueries().ParentsAtRisk(ctx, ids)
	if len(parents) == 0 {
		return err
	}
	for i, id := range parents {
		parents[i] = shellQuoteID(id)
	}
	x.app.logf("stopping a child gives its parent an error, so %s not selected can fail and undo earlier actions, "+
		"such as by refunding a payment: %s", pluralize(len(parents), "parent that is", "parents that are"), joinFirst(parents))
	return nil
}
