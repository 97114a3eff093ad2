package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func limitSetOf(f *fixture, e *flow.Engine) *limits.Set {
	set, err := limits.Open(e.Store())
	require.NoError(f.t, err)
	return set
}

func splitAtAnySize(f *fixture, e *flow.Engine) *flow.Engine {
	limitSetOf(f, e).SplitAtAnySize()
	return e
}

func countLimitDocuments(f *fixture, filter bson.M) int {
	n, err := limitDocuments(f).CountDocuments(f.ctx(), filter)
	require.NoError(f.t, err)
	return int(n)
}

func TestSplitLimitFreesASlotAtOnceOrByItsSweep(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := splitAtAnySize(f, f.engine(concurrencyOf(1)))
		w := registerSlotHolder(e, &begun)
		ids := []string{"done", "terminated", "lost nudge", "last"}
		for _, id := range ids {
			enqueue(f, w, id, "$key", 0)
		}
		outsider := f.engine(flow.Options{})
		for i, end := range []func() error{
			func() error { return e.Signal(f.ctx(), "done", "end", nil, "") },
			func() error {
				return errors.Join(outsider.Terminate(f.ctx(), "terminated", ""), limitSetOf(f, outsider).Flush(f.ctx()))
			},
			func() error {
				f.clock.Advance(5 * time.Second)
				_, err := f.client.Database(f.db).Collection("flow_executions").DeleteOne(f.ctx(), bson.M{"_id": "lost nudge"})
				return err
			},
			func() error { return e.Cancel(f.ctx(), "last") },
		} {
			f.drain(e)
			require.Equal(t, ids[:i+1], begun.all())
			require.Equal(t, 1, countLimitDocuments(f, bson.M{"_id.holder_of": "l", "_id.key": "$key", "run": ids[i]}))
			require.NoError(t, end())
		}
		f.clock.RunFor(t, time.Minute, e)
		require.Zero(t, countLimitDocuments(f, bson.M{"status": bson.M{"$ne": "IDLE"}}), "the split has ended")
	})
}

func TestSplitLimitSweepReachesEveryRecord(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 1, Rate: 1, Per: time.Hour}}))
		f.drain(e)
		giveUsersOneStart(f, 10_200)
		setLimitMember(f, "holders", insertRunsOfUsers(f, 900, runformat.TicketAdmitted))
		f.drain(e)
		_, err := f.client.Database(f.db).Collection("flow_executions").DeleteOne(f.ctx(), bson.M{"_id": "user-99"})
		require.NoError(t, err)
		_, err = limitDocuments(f).UpdateOne(f.ctx(), bson.M{"_id.starts_of": "l", "_id.key": "user-999"},
			bson.M{"$set": bson.M{"starts.latest": 0}})
		require.NoError(t, err)
		_, err = f.client.Database(f.db).Collection("flow_executions").DeleteOne(f.ctx(), bson.M{"_id": "user-98"})
		require.NoError(t, err)
		enqueue(f, registerSlotHolder(e, new(stepJournal)), "waits", "user-98", 0)
		f.drain(e)
		f.clock.Advance(5 * time.Second)
		f.drain(e)
		require.Equal(t, 899, statsOf(f, e).Holders, "the first sweep checks the key that waits")
		for range 4 {
			f.clock.Advance(5 * time.Second)
			f.drain(e)
		}
		require.Equal(t, 898, statsOf(f, e).Holders)
		require.Equal(t, 10_199, countLimitDocuments(f, bson.M{"_id.starts_of": "l"}))
	})
}

func TestSplitLimitCountsATerminatedRunUntilItsStepReturns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		hang, isHanging, wake := newGate(f)
		defer wake()
		opts := concurrencyOf(1)
		opts.Workers, opts.LeaseFor = 1, 1000*time.Hour
		busy, e := splitAtAnySize(f, f.engine(opts)), splitAtAnySize(f, f.engine(opts))
		fn := inOrder(waitFor("go"), func(c *flow.Context) error {
			return flow.Do(c, "work", func(context.Context) error { hang(); return nil })
		})
		registerProcedure(busy, "w", fn)
		w := registerProcedure(e, "w", fn)
		enqueue(f, w, "first", "", 0)
		enqueue(f, w, "second", "", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "first", "go", nil, ""))
		drained := f.drainAside(busy)
		f.awaitClosed(isHanging)
		require.NoError(t, e.Terminate(f.ctx(), "first", ""))
		f.drain(e)
		requireWaitsFor(f, e, "second", "limit l")
		require.Equal(t, 1, countLimitDocuments(f, bson.M{"_id.recheck_of": "l", "run": "first"}))
		wake()
		f.awaitClosed(drained)
		f.drain(e)
		requireWaitsFor(f, e, "second", "signal go#1")
	})
}

func TestSplitLimitKeepsNewerStartsAfterADelayedMove(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		hang, isHanging, wake := newGate(f)
		defer wake()
		opts := limitOf(flow.Limit{PerKey: dailyRate(2)})
		slow, e := splitAtAnySize(f, engineThatStopsBefore(f, opts, "update "+limitsCollection, "starts_of", hang)), f.engine(opts)
		registerSlotHolder(slow, &begun)
		w := registerSlotHolder(e, &begun)
		enqueue(f, w, "first", "k", 0)
		f.drain(e)
		splitAtAnySize(f, e)
		require.NoError(t, slow.SetQuota(f.ctx(), "l", "other", nil)) // asks for a pass
		drained := f.drainAside(slow)
		f.awaitClosed(isHanging)
		enqueue(f, w, "second", "k", 0)
		f.clock.RunFor(t, time.Minute, e)
		wake()
		f.awaitClosed(drained)
		enqueue(f, w, "third", "k", 0)
		f.clock.RunFor(t, time.Minute, e)
		require.Equal(t, []string{"first", "second"}, begun.all())
	})
}

func TestSplitLimitKeepsItsRecordsThroughARepair(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := splitAtAnySize(f, f.engine(limitOf(flow.Limit{Total: flow.Quota{Concurrency: 2}, PerKey: dailyRate(1)})))
		w := registerSlotHolder(e, &begun)
		enqueue(f, w, "first", "k", 0)
		enqueue(f, w, "second", "k", 0)
		f.drain(e)
		setLimitMember(f, "holders", "damaged")
		require.Equal(t, limits.Repaired{Fields: []string{"data"}}, repairTheLimit(f, e))
		_, err := limitDocuments(f).DeleteOne(f.ctx(), bson.M{"_id": "l"})
		require.NoError(t, err)
		f.drain(e)
		require.Equal(t, []string{"first"}, begun.all())
		require.Equal(t, 1, statsOf(f, e).Holders)
	})
}

func TestSplitLimitCorrectsTheRecordOfAKey(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for name, change := range map[string]bson.M{
		"unreadable":        {"starts.counts": "damaged"},
		"from a fast clock": {"starts.counts": "[[4000000000000,1]]", "starts.latest": int64(4e12), "starts.stamp": int64(4e15)},
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				e := splitAtAnySize(f, f.engine(limitOf(flow.Limit{PerKey: dailyRate(1)})))
				w := registerSlotHolder(e, &begun)
				enqueue(f, w, "first", "k", 0)
				f.drain(e)
				_, err := limitDocuments(f).UpdateOne(f.ctx(), bson.M{"_id.starts_of": "l"}, bson.M{"$set": change})
				require.NoError(t, err)
				if name == "unreadable" { // with the default thresholds, no move replaces the record
					e = f.engine(limitOf(flow.Limit{PerKey: dailyRate(1)}))
					w = registerSlotHolder(e, &begun)
				}
				enqueue(f, w, "second", "k", 0)
				enqueue(f, w, "third", "k", 0)
				enqueue(f, w, "other", "other", 0)
				f.clock.RunFor(t, 25*time.Hour, e)
				require.Equal(t, []string{"first", "other", "second"}, begun.all())
			})
		})
	}
}

func TestSplitLimitReportsItsRecords(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		quota := flow.Quota{Concurrency: 1, Rate: 2, Per: time.Hour}
		e := f.engine(limitOf(flow.Limit{PerKey: quota}))
		f.drain(e)
		giveUsersOneStart(f, 10_010)
		setLimitMember(f, "holders", insertRunsOfUsers(f, 200, runformat.TicketAdmitted))
		f.drain(e)
		report, err := limitSetOf(f, e).Report(f.ctx(), "l", "user-9999")
		require.NoError(t, err)
		require.True(t, report.HasMoreKeys)
		require.Equal(t, limits.KeyUse{Key: "user-0", Use: limits.Use{Quota: limits.Quota(quota), Holders: 1, Starts: 1}}, report.Keys[0])
		require.Equal(t, "user-9999", report.Keys[len(report.Keys)-1].Key)
		slots, err := limitSetOf(f, e).Slots(f.ctx(), "l")
		require.NoError(t, err)
		require.Len(t, slots, 200)
	})
}

func TestSplitLimitExaminesOnlyTheRecordsThatItNeeds(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 2, Rate: 2, Per: time.Hour}}))
		w := registerSlotHolder(e, new(stepJournal))
		requireAtMost := func(n int64) {
			commands := append(commandsTo(rec, "aggregate "+limitsCollection), commandsTo(rec, "delete "+limitsCollection)...)
			require.NotEmpty(t, commands)
			for _, command := range commands {
				require.NotEqual(t, `"majority"`, command.Lookup("readConcern", "level").String(), "that snapshot can lag on a new primary")
				cost := mongotest.Explain(t, f.client.Database(f.db), command)
				require.False(t, cost.CollectionScan(), "%s", command)
				require.LessOrEqual(t, max(cost.KeysExamined, cost.DocsExamined), n, "%s", command)
			}
			rec.Reset()
		}
		f.drain(e)
		giveUsersOneStart(f, 10_500)
		setLimitMember(f, "holders", insertRunsOfUsers(f, 500, runformat.TicketAdmitted))
		enqueue(f, w, "first", "user-1", 0)
		f.drain(e)
		enqueue(f, w, "second", "user-2", 0)
		enqueue(f, w, "third", "user-9", 0)
		f.drain(e)
		requireAtMost(6)
		statsOf(f, e) // counts all holders, as a pass does under a total Concurrency
		requireAtMost(505)
		f.clock.Advance(5 * time.Second)
		f.drain(e)
		requireAtMost(10_002)
	})
}
