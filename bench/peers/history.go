package main

import (
	"context"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// runHistory measures runs with many children.
func runHistory(ctx context.Context) error {
	replicaSet, err := openReplicaSet("bench/peers SUITE=history")
	if err != nil {
		return err
	}
	defer replicaSet.close()
	results, err := measureNoop(ctx, historyGroups(), mongostorePeers(replicaSet))
	if err != nil {
		return err
	}
	results.print(historyTable)
	return publish(func(all *Results) { all.replace("", *results) })
}

func historyGroups() []rowGroup {
	return []rowGroup{{defaultSelector, nil, []rowSpec{
		{name: "history/children/one", run: childrenRow, jobs: bothRevisions(1_000)},
		{name: "history/wake/100", run: lastChildRow, jobs: bothRevisions(100), onlyMetric: &documentsMetric},
		{name: "history/wake/1000", run: lastChildRow, jobs: bothRevisions(1_000), onlyMetric: &documentsMetric},
	}}}
}

// childrenRow measures one parent, from its Start to its Result. Each of its children is a job.
func childrenRow(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteFlow(ctx, p.peer, m, func(f jobs.Flow) error {
		return m.Measure(ctx, func() error { return f.RunChildren(ctx, m.jobs) })
	})
}

// lastChildRow measures the end of one child, after m.jobs others.
func lastChildRow(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteFlow(ctx, p.peer, m, func(f jobs.Flow) error {
		finish, err := f.StartParent(ctx, m.jobs)
		if err != nil {
			return err
		}
		return m.measureOne(ctx, finish)
	})
}
