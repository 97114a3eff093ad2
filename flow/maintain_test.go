package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// countStoredCheckpoints counts the checkpoints of all generations of a run, even if the run is gone.
func countStoredCheckpoints(f *fixture, id string) int {
	f.t.Helper()
	n, err := f.client.Database(f.db).Collection("flow_checkpoints").CountDocuments(f.ctx(), bson.M{"_id.run": id})
	require.NoError(f.t, err)
	return int(n)
}

func requireRunDeleted(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	_, err := e.Describe(f.ctx(), id)
	require.ErrorIs(f.t, err, mongostore.ErrNotFound)
	require.Zero(f.t, countStoredCheckpoints(f, id))
}

// registerStepThenSleep registers a workflow with one step, which then sleeps for its input unless that is zero.
func registerStepThenSleep(e *flow.Engine, steps *stepJournal) *flow.Workflow[time.Duration, int] {
	return flow.Register(e, "w", func(c *flow.Context, d time.Duration) (int, error) {
		if err := steps.do(c, c.RunID()); err != nil || d == 0 {
			return 0, err
		}
		return 0, flow.Sleep(c, "nap", d)
	})
}

func TestRetentionDeletesOnlyRunsThatFinishedLongAgo(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const day = 24 * time.Hour
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := registerStepThenSleep(e, &steps)
		start(f, w, "finished", 0)
		start(f, w, "finished later", 10*day)
		start(f, w, "waiting", 35*day)
		f.clock.RunFor(t, 30*day-time.Minute, e)
		f.drain(e)
		require.Len(t, f.checkpoints(e, "finished"), 1)

		f.clock.Advance(59 * time.Minute)
		f.drain(e)
		require.Len(t, f.checkpoints(e, "finished"), 1, "the cleanup runs once an hour")

		f.clock.Advance(time.Minute)
		f.drain(e)
		requireRunDeleted(f, e, "finished")
		require.Len(t, f.checkpoints(e, "finished later"), 2)
		require.Len(t, f.checkpoints(e, "waiting"), 1)

		f.clock.RunUntilIdle(t, e)
		f.requireStatus(e, "waiting", "DONE")
		require.Len(t, steps.all(), 3)
	})
}

func TestRetentionAppliesWhileTheEngineRuns(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour, PollEvery: 20 * time.Millisecond})
		run := start(f, registerStepThenSleep(e, new(stepJournal)), "r", 0)
		f.run(e)
		result(f, run)

		pollUntil(f, "the run and its checkpoints are deleted", func() bool {
			f.clock.Advance(time.Hour)
			_, err := e.Describe(f.ctx(), "r")
			return err != nil && countStoredCheckpoints(f, "r") == 0
		})
		requireRunDeleted(f, e, "r")
	})
}

func TestNegativeRetentionKeepsRunsForever(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		for _, retention := range []time.Duration{-1, 1<<63 - 1} {
			e, id := f.engine(flow.Options{Retention: retention}), retention.String()
			start(f, registerStepThenSleep(e, new(stepJournal)), id, 0)
			f.drain(e)
			f.clock.Advance(10 * 365 * 24 * time.Hour)
			f.drain(e)

			require.Len(t, f.checkpoints(e, id), 1)
		}
	})
}

func TestRetentionKeepsAChildThatHasYetToNotify(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		run := start(f, registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error {
			return errors.Join(new(stepJournal).do(c, "work"), awaitBareSignal(c, "never"))
		})), "r", "c")
		f.drain(e)
		require.NoError(t, e.Terminate(t.Context(), "c", "gave up"))

		f.clock.Advance(2 * time.Hour)
		f.drain(e) // cleans up first

		require.Len(t, f.checkpoints(e, "c"), 1)
		require.Equal(t, "gave up", result(f, run).Message)
		f.clock.Advance(time.Hour)
		f.drain(e)
		requireRunDeleted(f, e, "c")
	})
}

func TestRunIsDeletedBeforeItsCheckpoints(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var runsLeft []int64
		client := clientWithCommandHook(f, "delete flow_checkpoints", func() {
			n, err := f.client.Database(f.db).Collection("flow_executions").CountDocuments(f.ctx(), bson.M{})
			assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
			runsLeft = append(runsLeft, n)
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "deleted", 0)
		start(f, w, "expired", 0)
		f.drain(e)

		require.NoError(t, e.Delete(t.Context(), "deleted"))
		f.clock.Advance(2 * time.Hour)
		f.drain(e)

		require.Equal(t, []int64{1, 0}, runsLeft)
	})
}

func TestRetentionKeepsTheCheckpointsOfAnUnreadableRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "damaged", 1000*time.Hour)
		start(f, w, "purged by an operator", 0)
		f.drain(e)
		_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(t.Context(), "damaged", bson.M{"$set": bson.M{"data": "{"}})
		require.NoError(t, err)
		purged, err := e.Store().Purge(t.Context(), mongostore.PurgeOptions{FinishedBefore: f.clock.Advance(2 * time.Hour)})
		require.NoError(t, err)
		require.EqualValues(t, 1, purged)

		f.drain(e)

		require.Equal(t, 1, countStoredCheckpoints(f, "damaged"))
		requireRunDeleted(f, e, "purged by an operator")
	})
}

// insertOrphanedCheckpoints stores checkpoints of a generation that began at the given time, and that no run has.
func insertOrphanedCheckpoints(f *fixture, id string, began time.Time, count int) {
	f.t.Helper()
	generation, docs := bson.NewObjectIDFromTimestamp(began), make([]bson.M, count)
	for i := range docs {
		docs[i] = bson.M{
			"_id": bson.D{{Key: "gen", Value: generation}, {Key: "run", Value: id}, {Key: "name", Value: fmt.Sprint("step ", i)}}, "kind": "result",
		}
	}
	_, err := f.client.Database(f.db).Collection("flow_checkpoints").InsertMany(f.ctx(), docs)
	require.NoError(f.t, err)
}

func TestRetentionFindsOrphanedCheckpointsBeyondTheFirstPage(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{Retention: time.Hour})
		start(f, registerStepThenSleep(e, new(stepJournal)), "live", 1000*time.Hour)
		f.drain(e)
		insertOrphanedCheckpoints(f, "live", f.clock.Advance(time.Minute), 1001)
		insertOrphanedCheckpoints(f, "old", f.clock.Advance(time.Minute), 1)
		insertOrphanedCheckpoints(f, "recent", f.clock.Advance(2*time.Hour), 1)

		f.drain(e)

		require.Equal(t, []string{"step live: result"}, f.checkpoints(e, "live"))
		for id, want := range map[string]int{"live": 1, "old": 0, "recent": 1} {
			require.Equal(t, want, countStoredCheckpoints(f, id), id)
		}
	})
}

const fullScanInterval = 7 * 24 * time.Hour

func TestPurgeOfAQueueDeletesTheCheckpointsAtOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerStepThenSleep(e, new(stepJournal))
		for i := range 3 {
			start(f, w, fmt.Sprint(i), 0)
		}
		start(f, w, "live", 1000*time.Hour)
		start(f, registerParentOf(e, registerProcedure(e, "child", func(c *flow.Context) error { // its snapshot has three generations
			c.SetLabel("generation", bson.NewObjectID().Hex())
			return new(stepJournal).do(c, "work")
		})), "parent", "child")
		f.drain(e)

		operator := f.engine(flow.Options{})
		purged, err := operator.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Advance(time.Minute), Batch: 2})

		require.NoError(t, err)
		require.EqualValues(t, 5, purged)
		for _, id := range []string{"0", "1", "2", "parent", "child"} {
			requireRunDeleted(f, e, id)
		}
		require.Equal(t, 1, countStoredCheckpoints(f, "live"))
	})
}

func TestPurgeKeepsTheCheckpointsOfARunThatChangesMeanwhile(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "kept", 0)
		start(f, w, "purged", 0)
		f.drain(e)
		client := clientWithCommandHook(f, "delete flow_executions", func() {
			_, err := e.Store().Pause(f.ctx(), "kept")
			assert.NoError(t, err)
		})
		operator := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})

		_, err := operator.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Advance(time.Minute)})

		require.NoError(t, err)
		requireRunDeleted(f, e, "purged")
		require.Len(t, f.checkpoints(e, "kept"), 1)
	})
}

func TestNoDamagedSnapshotLosesCheckpointsOrStopsTheCleanup(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		snapshots := map[string]any{
			"number": 7, "binary": []byte("{}"), "null": nil, "no generation": "{}", "wrong type": `{"generation":7}`, "not UTF-8": "{\xff",
			"split character": `{"generation":"` + strings.Repeat("é", 11) + `€"}`,
			"bad first byte":  `{"generation":"` + strings.Repeat("\x80", 24) + `"}`,
			"truncated":       `{"generation":"` + bson.NewObjectID().Hex() + `"`,
		}
		e := f.engine(flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		for id := range snapshots {
			start(f, w, id, 1000*time.Hour)
			start(f, w, "finished "+id, 0)
		}
		f.drain(e)
		for id, data := range snapshots {
			damaged := bson.M{"_id": bson.M{"$in": bson.A{id, "finished " + id}}}
			_, err := f.client.Database(f.db).Collection("flow_executions").UpdateMany(f.ctx(), damaged, bson.M{"$set": bson.M{"data": data}})
			require.NoError(t, err)
		}

		f.clock.Advance(2 * time.Hour)
		f.drain(e)

		for id := range snapshots {
			require.Equal(t, 1, countStoredCheckpoints(f, id), id)
			requireRunDeleted(f, e, "finished "+id)
		}
	})
}

// engineWithScanHook returns an engine that calls before each time it is about to scan for orphaned checkpoints.
func engineWithScanHook(f *fixture, before func()) *flow.Engine {
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		readsOnlyIDs := !e.Command.Lookup("projection", "_id").IsZero()
		if commandTarget(e.Command) == "find flow_checkpoints" && readsOnlyIDs {
			before()
		}
	}}
	return f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, flow.Options{})
}

func TestDrainExecutesRunsDuringALongScan(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx := f.ctx()
		executed := make(chan struct{})
		e := engineWithScanHook(f, func() {
			select {
			case <-executed:
			case <-ctx.Done():
			}
		})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "work", func(context.Context) error { close(executed); return nil })
		}), "due", 0)

		_, err := e.Drain(ctx)

		require.NoError(t, err)
		f.requireStatus(e, "due", "DONE")
	})
}

func TestDrainExecutesRunsDuringALongPurge(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		other := f.engine(flow.Options{})
		start(f, registerStepThenSleep(other, new(stepJournal)), "old", 0)
		f.drain(other)
		f.clock.Advance(2 * time.Hour)
		ctx := f.ctx()
		purging := make(chan struct{})
		endPurge := make(chan struct{})
		client := clientWithCommandHook(f, "delete flow_executions", sync.OnceFunc(func() {
			close(purging)
			select {
			case <-endPurge:
			case <-ctx.Done():
			}
		}))
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		due := start(f, w, "due", 0)
		drained := make(chan error, 1)
		go func() {
			_, err := e.Drain(ctx)
			drained <- err
		}()

		mongotest.Receive(t, purging)
		result(f, due)
		result(f, start(f, w, "started during the purge", 0))
		close(endPurge)

		require.NoError(t, mongotest.Receive(t, drained))
		requireRunDeleted(f, e, "old")
	})
}

func TestDrainExecutesRunsAlthoughThePurgeFails(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{Retention: time.Hour})
		w := registerStepThenSleep(e, new(stepJournal))
		start(f, w, "old", 0)
		f.drain(e)
		f.clock.Advance(2 * time.Hour)
		start(f, w, "due", 0)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "delete flow_executions" {
				return mongotest.Reject(8000) // on a replica set, the driver would retry a cut command until the deadline
			}
			return mongotest.Pass
		})

		_, err := e.Drain(f.ctx())

		require.ErrorContains(t, err, "purge")
		f.requireStatus(e, "due", "DONE")
	})
}

func TestDrainScansAlthoughItsRunsUseAllItsTime(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		ctx, endDrain := context.WithCancel(f.ctx())
		defer endDrain()
		scanning := make(chan struct{})
		e := engineWithScanHook(f, sync.OnceFunc(func() { close(scanning) }))
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Do(c, "work", func(context.Context) error {
				select {
				case <-scanning:
					endDrain()
				case <-ctx.Done():
				}
				return nil
			})
		}), "busy", 0)

		_, _ = e.Drain(ctx)

		require.ErrorIs(t, ctx.Err(), context.Canceled, "the scan must begin before the runs have ended")
	})
}

// ageBeyondTheMark lets e, with a Retention of an hour, scan the generations that exist now.
func ageBeyondTheMark(f *fixture, e *flow.Engine) {
	f.clock.Advance(2 * time.Hour)
	f.drain(e)
}

func TestFullScanFindsOrphansBehindTheMark(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	// An engine that only restarts must not postpone the full scan, and one with a longer Retention must not narrow it.
	for name, opts := range map[string]flow.Options{"SameRetention": {Retention: time.Hour}, "LongerRetention": {}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, began := f.engine(flow.Options{Retention: time.Hour}), f.clock.Now()
				start(f, registerStepThenSleep(e, new(stepJournal)), "live", 1000*time.Hour)
				f.drain(e)
				ageBeyondTheMark(f, e)
				insertOrphanedCheckpoints(f, "orphan", began, 1)

				for range 7 {
					require.Equal(t, 1, countStoredCheckpoints(f, "orphan"))
					f.clock.Advance(fullScanInterval / 7)
					f.drain(f.engine(opts))
				}

				require.Zero(t, countStoredCheckpoints(f, "orphan"))
				require.Equal(t, 1, countStoredCheckpoints(f, "live"))
			})
		})
	}
}

func TestFailedDeleteOfCheckpointsBehindTheMarkIsRetriedWithinAnHour(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, remove := range map[string]func(*fixture, *flow.Engine){
		"Delete": func(f *fixture, e *flow.Engine) {
			require.NoError(f.t, e.Terminate(f.ctx(), "r", ""))
			require.Error(f.t, e.Delete(f.ctx(), "r"))
		},
		"Purge": func(f *fixture, e *flow.Engine) {
			require.NoError(f.t, e.Terminate(f.ctx(), "r", ""))
			_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Advance(time.Minute)})
			require.Error(f.t, err)
		},
		"ContinueAsNew": func(f *fixture, e *flow.Engine) {
			require.NoError(f.t, e.Signal(f.ctx(), "r", "continue", 0, ""))
			f.drain(e)
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, proxy := engineBehindProxy(f, flow.Options{Retention: time.Hour})
				start(f, flow.Register(e, "w", func(c *flow.Context, isContinued bool) (int, error) {
					if !isContinued && new(stepJournal).do(c, "work") == nil && awaitBareSignal(c, "continue") == nil {
						return 0, flow.ContinueAsNew(true)
					}
					return 0, awaitBareSignal(c, "never")
				}), "r", false)
				f.drain(e)
				ageBeyondTheMark(f, e)
				cutCommandsTo(proxy, "delete flow_checkpoints")
				remove(f, e)
				require.Positive(t, countStoredCheckpoints(f, "r"))
				proxy.OnRequest(func(*mongotest.Message) mongotest.Action { return mongotest.Pass })

				f.clock.Advance(time.Hour)
				f.drain(e)

				require.Zero(t, countStoredCheckpoints(f, "r"))
			})
		})
	}
}

func TestMarkDoesNotPassARunThatCouldNotBeLoaded(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, flow.Options{Retention: time.Hour})
		start(f, registerStepThenSleep(e, new(stepJournal)), "r", 1000*time.Hour)
		f.drain(e)
		insertOrphanedCheckpoints(f, "r", f.clock.Now(), 1)
		ctx, cancel := context.WithCancel(f.ctx())
		defer cancel()
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "find flow_executions" && m.Request.Lookup("filter", "_id").Type == bson.TypeString {
				cancel() // or the driver retries until the deadline
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		f.clock.Advance(2 * time.Hour)
		_, err := e.Drain(ctx)
		require.Error(t, err)
		proxy.OnRequest(func(*mongotest.Message) mongotest.Action { return mongotest.Pass })

		f.clock.Advance(time.Hour)
		f.drain(e)

		require.Equal(t, 1, countStoredCheckpoints(f, "r"))
	})
}

func TestDamagedOrFutureScanRecordIsReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		now, opts := f.clock.Now(), flow.Options{Retention: time.Hour}
		old, future := now.Add(-2*time.Hour), now.AddDate(1, 0, 0)
		for _, record := range []bson.M{
			{}, {"before": "x", "full_at": now}, {"before": now, "full_at": bson.A{1}}, {"before": future, "full_at": now},
			{"before": now, "full_at": future}, {"before": time.Unix(-1, 0), "full_at": now},
		} {
			counters := f.client.Database(f.db).Collection("flow_counters")
			_, err := counters.ReplaceOne(f.ctx(), bson.M{"_id": "checkpoint_scan"}, record, options.Replace().SetUpsert(true))
			require.NoError(t, err)
			insertOrphanedCheckpoints(f, "orphan", old, 1)

			f.drain(f.engine(opts))

			require.Zero(t, countStoredCheckpoints(f, "orphan"), record)
			repaired := bson.M{"_id": "checkpoint_scan", "before": now.Add(-time.Hour), "full_at": now}
			require.NoError(t, counters.FindOne(f.ctx(), repaired).Err(), record)
		}
		require.NoError(t, f.engine(opts).Store().AfterRestore(f.ctx()))
	})
}

// cleanupCost counts commands, and their bytes in both directions.
type cleanupCost struct{ commands, bytes int }

// meteredEngine is an engine whose traffic is counted, except for the driver's and the notifier's.
type meteredEngine struct {
	*flow.Engine
	f               *fixture
	commands, bytes atomic.Int64
}

func newMeteredEngine(f *fixture, opts flow.Options) *meteredEngine {
	m := &meteredEngine{f: f}
	var counted sync.Map // request IDs
	monitor := &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if !proxy.IsHousekeeping(e.CommandName) && !proxy.IsNotifierCommand(e.Command) {
				counted.Store(e.RequestID, true)
				m.commands.Add(1)
				m.bytes.Add(int64(len(e.Command)))
			}
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
			if _, ok := counted.LoadAndDelete(e.RequestID); ok {
				m.bytes.Add(int64(len(e.Reply)))
			}
		},
	}
	m.Engine = f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, opts)
	require.NoError(f.t, m.Setup(f.ctx()))
	return m
}

// drainAfter advances the clock, and returns the cost of one Drain.
func (m *meteredEngine) drainAfter(d time.Duration, what string) cleanupCost {
	m.f.clock.Advance(d)
	m.commands.Store(0)
	m.bytes.Store(0)
	m.f.drain(m.Engine)
	cost := cleanupCost{int(m.commands.Load()), int(m.bytes.Load())}
	m.f.t.Logf("%s: %d commands, %d bytes", what, cost.commands, cost.bytes)
	return cost
}

const agingInputBytes = 2000

// startAgingRuns executes runs with one step and a large input. They then sleep, unless sleep is zero.
func startAgingRuns(f *fixture, count int, sleep time.Duration, isPaused bool) {
	e := f.engine(flow.Options{Retention: -1})
	w := flow.Register(e, "w", func(c *flow.Context, _ string) (int, error) {
		// The commit of a run does not carry the checkpoint of a branch, so the scans find it.
		err := flow.Parallel(c, new(stepJournal).step("work"))
		if err != nil || sleep == 0 {
			return 0, err
		}
		return 0, flow.Sleep(c, "nap", sleep)
	})
	forEachRun := func(do func(id string) error) {
		const callers = 32
		var wg sync.WaitGroup
		for caller := range callers {
			wg.Go(func() {
				for i := caller; i < count; i += callers {
					assert.NoError(f.t, do(fmt.Sprint("run-", i)))
				}
			})
		}
		wg.Wait()
	}
	forEachRun(func(id string) error {
		_, err := w.Start(f.t.Context(), id, fmt.Sprintf("%*s", agingInputBytes, id))
		return err
	})
	_, err := e.Drain(f.t.Context()) // a busy machine may need longer than f.drain allows
	require.NoError(f.t, err)
	if isPaused {
		forEachRun(func(id string) error { _, err := e.Store().Pause(f.t.Context(), id); return err })
	}
}

func TestIdleHourCostsAsLittleWithOldRunsAsOnTheFirstDay(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const day = 24 * time.Hour
	for name, c := range map[string]struct {
		retention, sleep time.Duration
		isPaused         bool
	}{"Sleeping": {sleep: 1000 * day}, "KeptForever": {retention: -1}, "Paused": {isPaused: true}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				runs, opts := 2000, flow.Options{Retention: c.retention}
				startAgingRuns(f, runs, c.sleep, c.isPaused)
				e := newMeteredEngine(f, opts)
				e.drainAfter(0, "start")
				firstDay := e.drainAfter(time.Hour, "first day")
				requireIdle := func(cost cleanupCost, extraCommands int) {
					t.Helper()
					assert.LessOrEqual(t, cost.commands, firstDay.commands+extraCommands)
					assert.Less(t, cost.bytes, firstDay.bytes+1000*(1+extraCommands))
				}
				requireScan := func(cost cleanupCost) {
					t.Helper()
					assert.LessOrEqual(t, cost.commands, firstDay.commands+2+2*(1+runs/1000))
					assert.Less(t, cost.bytes, runs*agingInputBytes/5, "snapshots were transferred")
				}
				require.LessOrEqual(t, firstDay.commands, 3)
				e.drainAfter(30*day-90*time.Minute, "before the cutoff")

				requireScan(e.drainAfter(time.Hour, "crossing the cutoff"))
				requireIdle(e.drainAfter(time.Hour, "idle hour"), 0)
				other := newMeteredEngine(f, opts)
				requireIdle(other.drainAfter(time.Hour, "fresh engine"), 1)
				requireScan(e.drainAfter(7*day, "full scan"))
				requireIdle(other.drainAfter(time.Hour, "after another engine's full scan"), 1)
				requireIdle(other.drainAfter(time.Hour, "next idle hour"), 0)
				require.Equal(t, 1, countStoredCheckpoints(f, "run-0"))
			})
		})
	}
}
