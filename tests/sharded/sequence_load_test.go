package sharded_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// seqPattern is a workload in which processes take turns, and finish one execution before they start the next.
type seqPattern struct {
	processes, commitsPerExecution, events, spawns int
	neverLoaded                                    bool
}

func (p seqPattern) run(f *seqFixture, commits int) {
	var stores []*mongostore.Store
	for range p.processes {
		stores = append(stores, f.process(1000))
	}
	var exe *seqExecution
	for i := range commits {
		ch := seqChanges(p.events, p.spawns)
		switch {
		case i%p.commitsPerExecution == 0:
			exe = newSeqExecution(fmt.Sprint("e", i), 0)
		case p.neverLoaded:
			exe, ch.ReplaceSnapshot = newSeqExecution(exe.ID, exe.Version), true
		}
		f.commit(stores[i%len(stores)], exe, ch)
	}
}

func TestCounterWritesWithSeqBlock(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	commits := mongotest.Scale(t, 1000, 100)
	for name, p := range map[string]seqPattern{
		"distinct executions":                  {processes: 1, commitsPerExecution: 1, events: 1},
		"distinct executions, 20 events":       {processes: 2, commitsPerExecution: 1, events: 20},
		"one execution, 2 processes":           {processes: 2, commitsPerExecution: 1000, events: 1},
		"one execution, 4 processes":           {processes: 4, commitsPerExecution: 1000, events: 1},
		"one execution, 3 processes, 5 events": {processes: 3, commitsPerExecution: 1000, events: 5},
		"one execution, 2 processes, spawns":   {processes: 2, commitsPerExecution: 1000, spawns: 1},
		"many executions, 4 processes":         {processes: 4, commitsPerExecution: 5, events: 1},
		"values that were never loaded":        {processes: 2, commitsPerExecution: 50, events: 1, neverLoaded: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := newSeqFixture(t, cluster)
			p.run(f, commits)
			t.Logf("%d counter writes for %d commits", f.counterWrites(), commits)
			require.LessOrEqual(t, f.counterWrites(), 10)
		})
	}
}

func TestEmittingCommitsSurviveThePrimaryShard(t *testing.T) {
	t.Parallel()
	cluster := mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1})
	f := newSeqFixture(t, cluster)
	ids := cluster.ValuesOn(f.db.Name(), "executions", 1, 3)
	stores := []*mongostore.Store{f.process(1000), f.process(1000)}
	f.commit(stores[0], newSeqExecution(ids[0], 0), seqChanges(1, 1))
	f.commit(stores[1], f.load(stores[1], ids[0]), seqChanges(1, 1))

	cluster.Shard(0).Node(0).Kill()
	f.sent.Reset()
	for i, s := range stores {
		f.commit(s, newSeqExecution(ids[1+i], 0), seqChanges(1, 1))
	}
	for i := range 6 {
		s := stores[i%len(stores)]
		f.commit(s, f.load(s, ids[i%len(ids)]), seqChanges(1, 1))
	}
	require.Zero(t, f.counterWrites()+f.count("find", "counters"))
}

func TestRelayDeliversWhileNotificationsBackOff(t *testing.T) {
	t.Parallel()
	f := newSeqFixture(t, mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1}))
	writer, reader := f.process(1000), f.process(1000)
	require.NoError(t, writer.Setup(t.Context()))
	commits := mongotest.Scale(t, 1000, 200)
	delivered := make(chan time.Time, 2*commits)
	relay, err := reader.NewRelay(mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { delivered <- time.Now(); return nil },
		Spawn:  func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer:  func(context.Context, mongostore.Timer) error { return nil },
	}, mongostore.RelayConfig{})
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- relay.Run(ctx) }()
	defer func() { stop(); require.NoError(t, <-ended) }()

	f.sent.Reset()
	start := time.Now()
	for i := range commits {
		f.emit(writer, newSeqExecution(fmt.Sprint("e", i), 0))
	}
	committed := time.Now()
	var last time.Time
	for range commits {
		select {
		case last = <-delivered:
		case <-time.After(mongotest.Timeout):
			t.Fatal("an event was not delivered")
		}
	}
	t.Logf("%d commits in %v: %d writes and %d reads of the bell; last delivery %v after the last commit",
		commits, committed.Sub(start), f.count("aggregate", "bell"), f.count("getMore", "bell"), last.Sub(committed))
}
