package flow_test

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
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
