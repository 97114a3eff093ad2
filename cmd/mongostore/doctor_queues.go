package main

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/storage/shardkey"
)

// Unless a flag selects one part, doctor repeats some checks for each queue. Their names get queueCheckPrefix there, because a
// script that selects the check "work" expects the execution store.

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
	for _, name := range x.queueNames {
		x.queues = append(x.queues, &checkup{app: x.forQueue(name), database: x.database, isRouter: x.isRouter, failingAfter: x.failingAfter})
	}
	if x.cluster == nil || len(x.queues) == 0 {
		return nil
	}
	var names []string // the checks "majority" and "reads" must also reach the shards that hold only runs
	for _, part := range append([]*checkup{x}, x.queues...) {
		for _, c := range part.shardableCollections() {
			names = append(names, c.name)
		}
	}
	x.cluster, err = shardkey.ReadCluster(ctx, x.database, names)
	return err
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

// probedCollection returns the collection on which the checks of the server try reads and writes.
func (x *checkup) probedCollection() string {
	if required := x.requiredCollections(); len(required) > 0 {
		return required[0]
	}
	return x.queues[0].names.executions
}

// queueSuffix names the queue in the text output of a finding that checkQueues has added.
func (f finding) queueSuffix() string {
	if f.Queue == nil || !strings.HasPrefix(f.Check, queueCheckPrefix) {
		return ""
	}
	return " (" + cmp.Or(*f.Queue, "default queue") + ")"
}
