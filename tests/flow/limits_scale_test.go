package flow_test

import (
	"context"
	"encoding/json"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// These tests begin with a large limit as release 4 stores it, so they also cover its migration.

func dailyRate(n int) flow.Quota { return flow.Quota{Rate: n, Per: 24 * time.Hour} }

func limitDocuments(f *fixture) *mongo.Collection {
	return f.client.Database(f.db).Collection(limitsCollection)
}

// setLimitMember replaces a member of the snapshot of the limit "l".
func setLimitMember(f *fixture, name string, value any) {
	var doc struct{ Data string }
	require.NoError(f.t, limitDocuments(f).FindOne(f.ctx(), bson.M{"_id": "l"}).Decode(&doc))
	var members map[string]any
	require.NoError(f.t, json.Unmarshal([]byte(doc.Data), &members))
	members[name] = value
	data, err := json.Marshal(members)
	require.NoError(f.t, err)
	_, err = limitDocuments(f).UpdateByID(f.ctx(), "l", bson.M{"$set": bson.M{"data": string(data), "status": "BUSY"}})
	require.NoError(f.t, err)
}

// giveUsersOneStart records a start for each of the keys user-0, user-1 and so on.
func giveUsersOneStart(f *fixture, n int) {
	starts := map[string][][2]int64{}
	for i := range n {
		starts[fmt.Sprint("user-", i)] = [][2]int64{{f.clock.Now().UnixMilli(), 1}}
	}
	setLimitMember(f, "key_starts", starts)
}

// insertRunsOfUsers inserts the fields that a pass reads, for one suspended run of each user. It returns their entries as holders.
func insertRunsOfUsers(f *fixture, n int, state string) (holders []bson.M) {
	var runs []bson.M
	for i := range n {
		id := fmt.Sprint("user-", i)
		t := runformat.IssuedTicket{ID: limits.NewTicketID(f.clock.Now()), Ticket: runformat.Ticket{Limit: "l", Key: id}, State: state}
		runs = append(runs, bson.M{"_id": id, "version": 1, "status": "WAITING", "tickets": bson.Raw(limits.Field([]runformat.IssuedTicket{t}))})
		holders = append(holders, bson.M{"ticket": t.ID, "run": id, "key": id, "version": 1})
	}
	_, err := f.client.Database(f.db).Collection("flow_executions").InsertMany(f.ctx(), runs)
	require.NoError(f.t, err)
	return holders
}

func TestLimitServesMoreThan10000RatedKeys(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{PerKey: dailyRate(2)}))
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		giveUsersOneStart(f, 10_000)
		enqueue(f, w, "new", "user-10000", 0)
		enqueue(f, w, "second", "user-7", 0)
		enqueue(f, w, "third", "user-7", 0)
		f.drain(e)
		require.ElementsMatch(t, []string{"new", "second"}, begun.all())
		f.clock.RunFor(t, 23*time.Hour, e)
		requireWaitsFor(f, e, "third", "limit l user-7")
		f.clock.RunFor(t, 2*time.Hour, e)
		require.Contains(t, begun.all(), "third")
	})
}

func TestLimitServesAKeyBehind10000FullKeysThatWait(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e, rec := engineWithRecorder(f, limitOf(flow.Limit{PerKey: dailyRate(1)}))
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		giveUsersOneStart(f, 10_000)
		insertRunsOfUsers(f, 10_000, runformat.TicketWaiting)
		for _, id := range []string{"y", "z"} {
			rec.Reset()
			enqueue(f, w, id, id, 0)
			f.drain(e)
			require.Contains(t, begun.all(), id)
		}
		for _, read := range commandsTo(rec, "aggregate "+limitsCollection) {
			require.NotContains(t, read.String(), "user-", "the engine must remember the full keys")
		}
	})
}

func TestLimitServesMoreThan10000Holders(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 1}}))
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		setLimitMember(f, "holders", insertRunsOfUsers(f, 10_000, runformat.TicketAdmitted))
		enqueue(f, w, "new", "user-10000", 0)
		enqueue(f, w, "second", "user-7", 0)
		f.drain(e)
		require.Equal(t, []string{"new"}, begun.all())
		require.Equal(t, 10_001, statsOf(f, e).Holders)
	})
}

func TestLimitMovesAtMostTwiceTheBytesForTenTimesTheHolders(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	t.Parallel()
	measure := func(holders int) int64 {
		f := newLimitsFixture(t, mongotest.AnyServer(t))
		var bytes atomic.Int64
		client := f.server.Client(t, options.Client().SetMonitor(&event.CommandMonitor{
			Started:   func(_ context.Context, e *event.CommandStartedEvent) { bytes.Add(int64(len(e.Command))) },
			Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { bytes.Add(int64(len(e.Reply))) },
		}))
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, concurrencyOf(holders+1))
		w := registerProcedure(e, "job", func(*flow.Context) error { return nil })
		f.drain(e)
		setLimitMember(f, "holders", insertRunsOfUsers(f, holders, runformat.TicketAdmitted))
		f.drain(e)
		bytes.Store(0)
		for i := range 5 {
			f.clock.Advance(time.Minute) // include the periodic work
			enqueue(f, w, fmt.Sprint(i), "", 0)
			f.drain(e)
			f.requireStatus(e, fmt.Sprint(i), "DONE")
		}
		return bytes.Load()
	}
	require.LessOrEqual(t, measure(2000), 2*measure(200))
}

func TestLimitForgetsNoStartWhenAQuotaChanges(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for name, override := range map[string]flow.Quota{"stop": {Concurrency: -1}, "no rate": {}, "short": {Rate: 1, Per: time.Second}} {
		for key, limit := range map[string]flow.Limit{"": {Total: dailyRate(1)}, "k": {PerKey: dailyRate(1)}} {
			t.Run(name+" "+key, func(t *testing.T) {
				withLimits(t, func(t *testing.T, f *fixture) {
					e := f.engine(limitOf(limit))
					w := registerSlotHolder(e, new(stepJournal))
					enqueue(f, w, "first", "k", 0)
					f.drain(e)
					f.clock.Advance(time.Hour)
					require.NoError(t, e.SetQuota(f.ctx(), "l", key, &override))
					f.drain(e)
					require.NoError(t, e.SetQuota(f.ctx(), "l", key, nil))
					enqueue(f, w, "second", "k", 0)
					f.clock.RunFor(t, 22*time.Hour, e)
					requireWaitsFor(f, e, "second", "limit l k")
					f.clock.RunFor(t, 2*time.Hour, e)
					requireWaitsFor(f, e, "second", "signal end#1")
				})
			})
		}
	}
}
