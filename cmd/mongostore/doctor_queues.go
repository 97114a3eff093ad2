package main

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// queueCheckPrefix begins the names of the checks that doctor repeats for each queue if no flag selects a store. Without it, a script that
// reads the check "work" would get the findings of all queues mixed with those of the execution store.
const queueCheckPrefix = "queue-"

// findQueues sets x.queueNames and x.queues from x.collections.
func (x *checkup) findQueues(ctx context.Context) (err error) {
	if x.useFlow {
		return nil
	}
	x.queueNames, err = x.discoverQueues(ctx, slices.Collect(maps.Keys(x.collections)), x.knowsOnlyNames)
	if err != nil || x.useOutbox {
		return err
	}
	if len(x.queueNames) == 0 && !x.hasExecutionsCollection() && !x.hasOutbox() && !x.knowsOnlyNames {
		x.queueNames, err = x.discoverQueuesWithFailedSetup(ctx)
		if err != nil {
			return err
		}
	}
	for _, name := range x.queueNames {
		x.queues = append(x.queues, &checkup{app: x.forQueue(name), database: x.database, isRouter: x.isRouter, failingAfter: x.failingAfter})
	}
	if x.cluster == nil || len(x.queues) == 0 {
		return nil
	}
	// Read the sharding catalog again with the queues' collections. Otherwise the checks "majority" and "reads" would miss a shard that holds
	// only runs.
	var names []string
	for _, part := range append([]*checkup{x}, x.queues...) {
		for _, c := range part.shardableCollections() {
			names = append(names, c.name)
		}
	}
	x.cluster, err = shardkey.ReadCluster(ctx, x.database, names)
	return err
}

// discoverQueuesWithFailedSetup finds queues whose executions collection has none of the required indexes. Setup leaves such a collection,
// empty, if the server rejects the indexes. discoverQueues would normally take it for an execution store with another prefix, so doctor
// would only suggest -prefix instead of reporting the failed Setup.
func (x *checkup) discoverQueuesWithFailedSetup(ctx context.Context) ([]string, error) {
	var unindexed []string
	for name := range x.collections {
		prefix, isStore := strings.CutSuffix(name, "executions")
		_, isQueuePrefix := x.queueWithPrefix(prefix)
		if !isStore || !isQueuePrefix {
			continue
		}
		state, err := indexes.Inspect(ctx, x.database.Collection(name), indexes.Executions)
		if err != nil && !mongox.HasCode(err, mongox.CodeUnauthorized) {
			return nil, err
		}
		if len(state.Missing) == len(indexes.Executions) {
			unindexed = append(unindexed, name)
		}
	}
	const emptyCountsAsQueue = true
	return x.discoverQueues(ctx, unindexed, emptyCountsAsQueue)
}

// checkQueues runs the checks of each queue that findQueues has found. It returns an error only if ctx is done.
func (x *checkup) checkQueues(ctx context.Context) error {
	for _, q := range x.queues {
		q.cluster = x.cluster
		if err := q.runChecks(ctx, true); err != nil {
			return err
		}
		for _, f := range q.findings {
			f.Check = queueCheckPrefix + f.Check
			x.findings = append(x.findings, f)
		}
	}
	return nil
}

// noteUncheckedQueues reports the queues that doctor leaves out, or cannot find.
func noteUncheckedQueues(_ context.Context, x *checkup) error {
	switch queues := x.queueNames; {
	case x.useFlow:
		return errNotApplicable
	case x.useOutbox && len(queues) > 0:
		x.noteUnchecked("the database also has workflow runs, which were not checked", "run "+x.suggestForQueues("doctor", queues))
	case x.knowsOnlyNames && !x.useOutbox:
		x.noteUnchecked(partialListingProblem, "to check any others, "+readRoleAdvice)
	case len(queues) == 0:
		return errNotApplicable
	}
	return nil
}

// probedCollection returns the collection to which the checks "majority" and "reads" send their test commands.
func (x *checkup) probedCollection() string {
	if required := x.requiredCollections(); len(required) > 0 {
		return required[0]
	}
	return x.queues[0].names.executions
}

// queueSuffix returns the queue's name in parentheses, for the text output. It returns "" unless the check was repeated for each queue.
func (f finding) queueSuffix() string {
	if f.Queue == nil || !strings.HasPrefix(f.Check, queueCheckPrefix) {
		return ""
	}
	return " (" + cmp.Or(*f.Queue, "default queue") + ")"
}
