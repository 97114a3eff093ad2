package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
)

// runHistory measures runs with many children or requests.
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
	rows := []rowSpec{
		{name: "history/children/one", run: childrenRow(1), jobs: bothRevisions(1_000)},
		{name: "history/children/three", run: childrenRow(3), jobs: bothRevisions(1_000)},
	}
	for _, n := range []int{100, 1_000} {
		rows = append(rows,
			rowSpec{name: fmt.Sprint("history/wake/", n), run: lastChildRow, jobs: bothRevisions(n), onlyMetric: &documentsMetric},
			rowSpec{name: fmt.Sprint("history/ask/", n), run: lastRequestRow, jobs: bothRevisions(n), onlyMetric: &bytesMetric})
	}
	return []rowGroup{{defaultSelector, nil, rows}}
}

// childrenRow measures one parent. Each of its children is a job.
func childrenRow(workers int) workloadFunc {
	return func(ctx context.Context, p openPeer, m *meter) error {
		return withRemoteFlow(ctx, p.peer, workers, m, func(f jobs.Flow) error {
			return m.Measure(ctx, func() error { return f.RunChildren(ctx, m.jobs) })
		})
	}
}

// lastChildRow measures the end of one child, after m.jobs others.
func lastChildRow(ctx context.Context, p openPeer, m *meter) error {
	return withRemoteFlow(ctx, p.peer, 1, m, func(f jobs.Flow) error {
		finish, err := f.StartParent(ctx, m.jobs)
		if err != nil {
			return err
		}
		return m.measureOne(ctx, finish)
	})
}

// lastRequestRow measures one request, after m.jobs others. One process asks and answers, so that no poll counts.
func lastRequestRow(ctx context.Context, p openPeer, m *meter) error {
	return withFlow(ctx, p.peer, jobs.FlowSettings{}, options.Client(), func(f jobs.Flow) error {
		ask, err := f.StartAnswering(ctx, 0)
		began := time.Now()
		if err == nil {
			err = jobs.RunWithCallers(ctx, 1, m.jobs, ask)
		}
		if took := time.Since(began); err == nil && took > time.Minute {
			err = fmt.Errorf("the earlier requests took %v, so the run has evicted some of their replies", took)
		}
		if err != nil {
			return err
		}
		return m.measureOne(ctx, ask)
	})
}
