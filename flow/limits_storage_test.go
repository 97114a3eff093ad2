package flow_test

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// onReplicaSetWithLimitsSchema is like withTransactions, with a database that is set up for limits.
func onReplicaSetWithLimitsSchema(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	t.Parallel()
	if mongotest.WantsSharded() {
		test(t, newLimitsFixture(t, mongotest.Sharded(t)))
		return
	}
	test(t, newLimitsFixture(t, mongotest.ReplicaSet(t)))
}

// rewriteReadsOfHolders calls rewrite with the reply to each read of a limit's holders, and counts the calls. A read that a
// former primary could not answer is rewritten only if alsoLinearizable is set.
func rewriteReadsOfHolders(proxy *mongotest.Proxy, alsoLinearizable bool, rewrite func(reply bson.Raw)) *atomic.Int64 {
	calls := new(atomic.Int64)
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		level, _ := m.Request.Lookup("readConcern", "level").StringValueOK()
		if !m.Request.Lookup("projection", "tickets.states").IsZero() && (alsoLinearizable || level != "linearizable") {
			rewrite(m.Reply)
			calls.Add(1)
		}
		return mongotest.Pass
	})
	return calls
}

func TestLimitFreesNoSlotAfterAStaleRead(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, rewrite := range map[string]func(run bson.Raw){
		"MissingRun": func(run bson.Raw) { run.Lookup("_id").Value[4] = 'z' },
		"OlderRun": func(run bson.Raw) {
			clear(run.Lookup("version").Value)
			run.Lookup("version").Value[0] = 1
			run[bytes.Index(run, []byte("tickets"))] = 'x'
		},
		"DeletedRunWithTheSameID": func(run bson.Raw) {
			clear(run.Lookup("updated_at").Value)
			run[bytes.Index(run, []byte("tickets"))] = 'x'
		},
	} {
		t.Run(name, func(t *testing.T) {
			onReplicaSetWithLimitsSchema(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				e, proxy := engineBehindProxy(f, concurrencyOf(1))
				w := registerGatedHolder(e, &begun)
				enqueueInOrder(f, w, "a", "b")
				require.NoError(t, e.Signal(f.ctx(), "a", "other", nil, "")) // the holder has version 2, so version 1 is older
				f.drain(e)

				rewrites := rewriteReadsOfHolders(proxy, false, func(reply bson.Raw) {
					rewrite(reply.Lookup("cursor", "firstBatch", "0").Document())
				})
				f.drain(e)
				require.Equal(t, f.server.IsSharded(), rewrites.Load() == 0, "only behind a router is every such read linearizable")
				require.Equal(t, []string{"a"}, begun.all())

				proxy.OnReply(nil)
				finishGatedHolder(f, e, "a")
				require.Equal(t, []string{"a", "b"}, begun.all())
			})
		})
	}
}

func TestLimitFreesNoSlotAfterAFailedRead(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, passesFirstRead := range map[string]bool{"FirstRead": false, "SecondRead": true} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				e, proxy := engineBehindProxy(f, concurrencyOf(1))
				enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b")
				f.drain(e)

				var reads, failures atomic.Int64
				rewriteReadsOfHolders(proxy, true, func(reply bson.Raw) {
					if passesFirstRead && reads.Add(1)%2 == 1 {
						reply.Lookup("cursor", "firstBatch", "0", "_id").Value[4] = 'z' // the run seems missing
						return
					}
					clear(reply.Lookup("ok").Value)
					failures.Add(1)
				})
				_, _ = e.Drain(f.ctx())
				require.Positive(t, failures.Load())
				proxy.OnReply(nil)
				f.clock.Advance(time.Minute)
				f.drain(e)
				require.Equal(t, []string{"a"}, begun.all())

				finishGatedHolder(f, e, "a")
				require.Equal(t, []string{"a", "b"}, begun.all())
			})
		})
	}
}

func TestLimitFreesTheSlotOfARunWhoseIDIsUsedAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, ticket := range map[string]flow.Ticket{"WithTicket": {Limit: "l"}, "WithoutTicket": {}} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				e := f.engine(concurrencyOf(1))
				w := registerGatedHolder(e, &begun)
				enqueueInOrder(f, w, "a", "b")
				require.NoError(t, e.Signal(f.ctx(), "a", "other", nil, "")) // the holder gets a higher version than a new run has
				f.drain(e)

				require.NoError(t, e.Terminate(f.ctx(), "a", "test"))
				require.NoError(t, e.Delete(f.ctx(), "a"))
				_, err := w.Start(f.ctx(), "a", 0, flow.StartOptions{Ticket: ticket})
				require.NoError(t, err)
				f.drain(e)
				if ticket.Limit != "" {
					requireWaitsFor(f, e, "a", "limit l")
				}
				finishGatedHolder(f, e, "b")
				finishGatedHolder(f, e, "a")
				require.Zero(t, statsOf(f, e).Holders)
			})
		})
	}
}

// limitedEngineReportingDamage returns an engine with the limits "l" and "other", and the IDs that it passes to OnDamaged.
func limitedEngineReportingDamage(f *fixture) (*flow.Engine, *stepJournal) {
	reported, opts := new(stepJournal), concurrencyOf(1)
	opts.Limits["other"] = flow.Limit{}
	onDamaged := func(damage *mongostore.DamagedError) { reported.add(damage.ExecutionID) }
	return f.engineOn(f.client, mongostore.Config{Clock: f.clock, OnDamaged: onDamaged}, opts), reported
}

func setFieldsOfQueuedRun(f *fixture, id string, fields bson.M) {
	f.t.Helper()
	_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), id, bson.M{"$set": fields})
	require.NoError(f.t, err)
}

func TestLimitRewritesAMalformedIndexEntry(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, fields := range map[string]bson.M{
		"TextPriority": {"tickets.priority": "high"},
		"NullPriority": {"tickets.priority": nil},
		"NumericKey":   {"tickets.key": 7},
		"OtherFirst":   {"tickets.first": ""},
		"NoneWaiting":  {"tickets.waiting": bson.A{}},
		"NumericIDs":   {"tickets.waiting": bson.A{1}},
		"OtherEntry":   {"tickets.others": bson.A{bson.M{"limit": "l"}}},
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				e, reported := limitedEngineReportingDamage(f)
				enqueueInOrder(f, registerProcedure(e, "job", func(c *flow.Context) error { return steps.do(c, c.RunID()) }), "bad", "a", "b")
				setFieldsOfQueuedRun(f, "bad", fields)
				f.drain(e)
				require.ElementsMatch(t, []string{"bad", "a", "b"}, steps.all())
				require.Equal(t, []string{"bad"}, reported.all())
			})
		})
	}
}

func TestLimitPassesOverAnUnreadableRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, fields := range map[string]bson.M{
		"Snapshot":          {"data": "{"},
		"TypeInSnapshot":    {"data": `{"id":"bad","version":1,"tickets":7}`},
		"Version":           {"version": "one"},
		"SnapshotAndTicket": {"data": 7, "tickets.key": 7},
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				e, reported := limitedEngineReportingDamage(f)
				enqueueInOrder(f, registerProcedure(e, "job", func(c *flow.Context) error { return steps.do(c, c.RunID()) }), "bad", "a", "b")
				setFieldsOfQueuedRun(f, "bad", fields)
				f.drain(e)
				require.Equal(t, []string{"a", "b"}, steps.all())
				require.Contains(t, reported.all(), "bad")
				require.Equal(t, flow.LimitStats{Name: "l", Limit: concurrencyOf(1).Limits["l"]}, statsOf(f, e))
			})
		})
	}
}

func TestLimitAdmitsARunOnceItIsRepaired(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerProcedure(e, "job", new(stepJournal).step("work")), "bad")
		setFieldsOfQueuedRun(f, "bad", bson.M{"version": "one"})
		f.drain(e)

		_, err := e.Store().Repair(f.ctx(), "bad")
		require.NoError(t, err)
		f.clock.RunFor(t, time.Hour, e)
		f.requireStatus(e, "bad", "DONE")
	})
}

func repairTheLimit(f *fixture, e *flow.Engine) limits.Repaired {
	f.t.Helper()
	set, err := limits.Open(e.Store())
	require.NoError(f.t, err)
	done, err := set.Repair(f.ctx(), "l")
	require.NoError(f.t, err)
	return done
}

func TestLimitCountsADamagedRunThatWaitsForAnotherLimit(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		one := flow.Limit{Total: flow.Quota{Concurrency: 1}}
		e := f.engine(flow.Options{Limits: map[string]flow.Limit{"l": one, "m": one}})
		require.NoError(t, e.SetQuota(f.ctx(), "m", "", &flow.Quota{Concurrency: -1}))
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			work := func(context.Context) error { begun.add(c.RunID()); return nil }
			return errors.Join(flow.Do(c, "work", work, flow.StepOptions{Ticket: flow.Ticket{Limit: "m"}}), awaitBareSignal(c, "end"))
		})
		enqueueInOrder(f, w, "a", "b")
		f.drain(e)
		setFieldsOfQueuedRun(f, "a", bson.M{"version": "one"})
		require.NoError(t, e.SetQuota(f.ctx(), "m", "", nil))
		f.clock.RunFor(t, time.Second, e)

		_, err := e.Store().Repair(f.ctx(), "a")
		require.NoError(t, err)
		f.clock.RunFor(t, time.Hour, e)

		require.Equal(t, []string{"a"}, begun.all())
	})
}

func TestLimitThatIsDamagedAdmitsNothingUntilItIsRepaired(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, damage := range map[string]func(*fixture){
		"Snapshot":       func(f *fixture) { setStoredLimitField(f, "data", "{") },
		"EmptySnapshot":  func(f *fixture) { setStoredLimitField(f, "data", "{}") },
		"TypeOfSnapshot": func(f *fixture) { setStoredLimitField(f, "data", 7) },
		"Version":        func(f *fixture) { setStoredLimitField(f, "version", "one") },
		"Holders":        func(f *fixture) { setLimitSnapshotMember(f, "holders", "none") },
		"Quota":          func(f *fixture) { setLimitSnapshotMember(f, "declared", bson.M{"total": bson.M{"rate": -1}}) },
		"Override":       func(f *fixture) { setLimitSnapshotMember(f, "overrides", bson.M{"k": bson.M{"rate": 1}}) },
	} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) { testDamagedLimit(t, f, damage) })
		})
	}
}

func testDamagedLimit(t *testing.T, f *fixture, damage func(*fixture)) {
	var begun stepJournal
	e, reported := limitedEngineReportingDamage(f)
	w := registerGatedHolder(e, &begun)
	enqueueInOrder(f, w, "a", "b")
	f.drain(e)
	damage(f)

	_, err := w.Start(f.ctx(), "elsewhere", 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "other"}})
	require.NoError(t, err)
	f.drain(e)
	require.Equal(t, []string{"a", "elsewhere"}, begun.all())
	require.Contains(t, reported.all(), "l")
	all, err := e.LimitStats(f.ctx())
	require.ErrorIs(t, err, mongostore.ErrDamaged)
	require.Len(t, all, 1)
	require.Equal(t, "other", all[0].Name)
	require.ErrorIs(t, e.SetQuota(f.ctx(), "l", "", &flow.Quota{Concurrency: 5}), mongostore.ErrDamaged)

	repairTheLimit(f, e)
	f.drain(e)
	stats := statsOf(f, e)
	require.Equal(t, []int{1, 1, 1}, []int{stats.Limit.Total.Concurrency, stats.Holders, stats.Waiting})
	require.Equal(t, limits.Repaired{}, repairTheLimit(f, e))
	finishGatedHolder(f, e, "a")
	require.Equal(t, []string{"a", "elsewhere", "b"}, begun.all())
}

func TestLimitThatIsDamagedStopsNeitherANewEngineNorItsHolders(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		old := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerGatedHolder(old, &begun), "a", "b")
		f.drain(old)
		setStoredLimitField(f, "data", "{")

		e, reported := limitedEngineReportingDamage(f)
		registerGatedHolder(e, &begun)
		finishGatedHolder(f, e, "a")
		require.Contains(t, reported.all(), "l")
		requireWaitsFor(f, e, "b", "limit l")

		require.Equal(t, limits.Repaired{Fields: []string{"data"}, LostQuotas: true}, repairTheLimit(f, e))
		finishGatedHolder(f, e, "b")
	})
}

func TestLimitThatWasDeletedIsDeclaredAgain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, isRestarted := range map[string]bool{"SameEngine": false, "NewEngineAndRepair": true} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var begun stepJournal
				e := f.engine(concurrencyOf(1))
				w := registerGatedHolder(e, &begun)
				enqueueInOrder(f, w, "a")
				f.drain(e)
				_, err := f.client.Database(f.db).Collection(limitsCollection).DeleteOne(f.ctx(), bson.M{"_id": "l"})
				require.NoError(t, err)

				if isRestarted { // a new engine cannot tell a deleted limit from a new one
					f.drain(f.engine(concurrencyOf(1)))
					require.Equal(t, 1, repairTheLimit(f, e).AddedHolders)
				}
				enqueueInOrder(f, w, "b")
				f.drain(e)
				requireWaitsFor(f, e, "b", "limit l")
				finishGatedHolder(f, e, "a")
				require.Equal(t, []string{"a", "b"}, begun.all())
			})
		})
	}
}

func TestLimitPassesAFinishedRunThatIsStoredWithAWaitingTicket(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		enqueueInOrder(f, registerGatedHolder(e, &begun), "finished", "next")
		setFieldsOfQueuedRun(f, "finished", bson.M{"status": "FAILED", "active_path": "", "finished_at": f.clock.Now().Unix()})

		setConcurrency(f, e, 1)
		f.drain(e)

		require.Equal(t, []string{"next"}, begun.all())
		require.Empty(t, snapshotFields(f, e, "finished")["tickets"])
	})
}

func TestLimitLosesNoSlotToASuspendedRunThatIsStoredWithOne(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(awaitBareSignal(c, "go"), steps.doLimited(c, "charge"))
		})
		start(f, w, "idle", 0)
		start(f, w, "next", 0)
		f.drain(e)
		id := limits.NewTicketID(f.clock.Now())
		obsolete := []runformat.IssuedTicket{{ID: id, Call: "step gone", Limit: "l", State: runformat.TicketAdmitted}}
		patchSnapshot(f, e, "idle", func(fields map[string]any) { fields["tickets"] = obsolete })
		setFieldsOfQueuedRun(f, "idle", bson.M{"tickets": bson.Raw(limits.Field(obsolete))})
		setLimitMember(f, "holders", []bson.M{{"ticket": id, "run": "idle", "version": 1}})

		finishGatedHolder(f, e, "next")

		require.Empty(t, snapshotFields(f, e, "idle")["tickets"])
		finishGatedHolder(f, e, "idle")
		require.Equal(t, []string{"next charge", "idle charge"}, steps.all())
	})
}

func TestSplitLimitThatIsStoredWithATextKeyInItsRoundsKeepsItsQuota(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		old := splitAtAnySize(f, f.engine(concurrencyOf(1)))
		enqueueInOrder(f, registerGatedHolder(old, &begun), "a", "b")
		f.drain(old)
		setLimitMember(f, "rounds", bson.M{"(this limit is split)": bson.M{"key": "", "newest": ""}})
		setLimitMember(f, "release4_seen_at", f.clock.Now())
		setStoredLimitField(f, "status", "SPLIT")

		e := splitAtAnySize(f, f.engine(concurrencyOf(1)))
		registerGatedHolder(e, &begun)
		f.drain(e)

		requireWaitsFor(f, e, "b", "limit l")
		finishGatedHolder(f, e, "a")
		require.Equal(t, []string{"a", "b"}, begun.all())
	})
}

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
	mongotest.SkipIfShort(t, "a variant")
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

// The root user only calls Setup. The engines have the role of docs/privileges.md#privileges, and must log no warning.
func TestLimitPrivileges(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "starts a server with authentication")
	server, role := mongotest.StartWithAuth(t), mongotest.DocumentedRole(t)
	ofRuns := slices.DeleteFunc(role.Flow, func(name string) bool { return strings.HasPrefix(name, "flow__limits_") })
	for name, c := range map[string]struct {
		opts        flow.Options
		collections []string
		test        func(*fixture, *flow.Engine)
	}{
		"WithLimits": {
			limitOf(flow.Limit{Total: flow.Quota{Concurrency: 1}, PerKey: flow.Quota{Rate: 1, Per: time.Minute}}),
			slices.Concat(ofRuns, []string{limitsCollection, "flow__limits_bell"}), testLimitsWithRole,
		},
		"WithoutLimits": {flow.Options{}, ofRuns, testNoLimitsWithRole},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := &fixture{t: t, server: server, clock: new(mongostoretest.Clock)}
			f.client, f.db = server.Database(t)
			require.NoError(t, f.engine(c.opts).Setup(t.Context()))
			f.client = mongotest.Connect(t, server.UserURI(t, f.db, c.collections, role.Actions))
			var log mongotest.LogBuffer
			logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn}))
			c.test(f, f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: logger}, c.opts))
			require.Equal(t, 1, log.LineCount(), log.String())
			require.Contains(t, log.String(), `msg="flow: a run has failed" run=terminated`)
		})
	}
}

func testLimitsWithRole(f *fixture, e *flow.Engine) {
	var steps stepJournal
	limited, holder := registerTwoLimitedSteps(e, &steps), registerGatedHolder(e, &steps)
	start(f, limited, "steps", 0)
	f.clock.RunFor(f.t, time.Hour, e)
	f.requireStatus(e, "steps", "DONE")

	enqueue(f, holder, "terminated", "k", 0)
	f.drain(e)
	require.Zero(f.t, repairTheLimit(f, e).AddedHolders)
	require.Equal(f.t, 1, statsOf(f, e).Holders)
	require.NoError(f.t, e.Terminate(f.ctx(), "terminated", "test"))
	require.NoError(f.t, e.Delete(f.ctx(), "terminated"))
	setConcurrency(f, e, 2)

	defer f.run(e)()
	run := enqueue(f, holder, "run", "other key", 0)
	require.NoError(f.t, e.Signal(f.ctx(), "run", "go", nil, ""))
	result(f, run)
}

func testNoLimitsWithRole(f *fixture, e *flow.Engine) {
	w := registerProcedure(e, "job", inOrder(sleepFor("nap", time.Minute), waitFor("go")))
	run := start(f, w, "run", 0)
	start(f, w, "terminated", 0)
	f.clock.RunFor(f.t, time.Hour, e)
	require.NoError(f.t, e.Terminate(f.ctx(), "terminated", "test"))
	require.NoError(f.t, e.Delete(f.ctx(), "terminated"))

	defer f.run(e)()
	require.NoError(f.t, e.Signal(f.ctx(), "run", "go", nil, ""))
	result(f, run)
}
