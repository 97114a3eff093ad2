package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

const (
	splitGracePeriod = 24 * time.Hour
	fenceText        = "this limit is split and needs a newer mongostore; upgrade this process instead of repairing the limit"
)

// keyQuota has a period in which the starts outlast all grace periods.
var keyQuota = flow.Quota{Concurrency: 1, Rate: 2, Per: 200 * time.Hour}

// TestMixedVersionsSplitLimit runs an engine of release 4 beside a current one, for which every limit is large enough to split.
func TestMixedVersionsSplitLimit(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, fourthRelease, limitsPeerPackage)
	for name, phases := range map[string][]func(*splitFleet){
		"Upgrade":   {testBothReleasesAdmit, testSplitKeepsUsage, testReleaseAdmitsNothing, testReleaseExecutesHolders, testSplitEnds},
		"Downgrade": {testReleaseRepairsSplitLimit, testUpgradeAfterDowngrade},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := startSplitFleet(t, program)
			for _, phase := range phases {
				phase(f)
			}
			requireEffectsOnce(t, f.current)
		})
	}
}

// splitFleet is a limitspeer of release 4 and an engine of the current code. A run's key is the part of its ID before the hyphen.
type splitFleet struct {
	t         *testing.T
	old       *peer
	startOld  func(declared flow.Quota) *peer
	current   *wf.App
	engine    *flow.Engine
	set       *limits.Set
	clock     *mongostoretest.Clock
	documents *mongo.Collection // the limit and its records
}

func startSplitFleet(t *testing.T, program string) *splitFleet {
	server, clock := mongotest.ReplicaSet(t), mongostoretest.NewClock(wf.Epoch)
	client, database := server.Database(t)
	app, err := wf.New(client, mongostore.Config{Database: database, Clock: clock, OpTimeout: mongotest.Timeout},
		wf.Options{Name: "new", Configure: func(o *flow.Options) {
			if o.Queue == "" {
				o.Limits = map[string]flow.Limit{"l": {PerKey: keyQuota}}
			}
		}})
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, app.Close(context.Background())) })
	f := &splitFleet{t: t, current: app, engine: app.Engines[""], clock: clock}
	f.documents = client.Database(database).Collection(limitsCollection)
	f.set, err = limits.Open(f.engine.Store())
	require.NoError(t, err)
	f.set.SplitAtAnySize()
	admin.ForStore(f.engine.Store()).ExtendClaimTimeout()
	admin.ForStore(f.set.Store()).ExtendClaimTimeout()
	require.NoError(t, app.Setup(t.Context()))
	f.startOld = func(declared flow.Quota) *peer {
		quota, err := json.Marshal(declared)
		require.NoError(t, err)
		return startPeer(t, server, database, program, "old", string(quota))
	}
	f.old = f.startOld(keyQuota)
	return f
}

// ask returns the reply of an old process. Like drainNew, it first lets time pass, so that no two passes have the same time.
func (f *splitFleet) ask(old *peer, command string) string {
	require.NoError(f.t, f.set.Flush(f.t.Context()))
	f.clock.Advance(time.Second)
	old.send(fmt.Sprint(command, " ", f.clock.Now().Unix()))
	reply, err := old.replies.ReadString('\n')
	require.NoError(f.t, err)
	return strings.TrimSpace(reply)
}

func (f *splitFleet) doOld(command string) {
	require.Equal(f.t, "done", f.ask(f.old, command), command)
}

func (f *splitFleet) drainNew() {
	f.clock.Advance(5 * time.Second) // a sweep is due
	_, err := f.engine.Drain(f.t.Context())
	require.NoError(f.t, err)
}

func keyOfRun(id string) string { return strings.Split(id, "-")[0] }

// enqueue starts runs. Those of the key "busy" keep their slots until a signal.
func (f *splitFleet) enqueue(ids ...string) {
	for _, id := range ids {
		script := wf.NewScript(charge)
		if keyOfRun(id) == "busy" {
			script = wf.NewScript(charge, awaitGo, ship)
		}
		f.clock.Advance(time.Second)
		opts := flow.StartOptions{Ticket: flow.Ticket{Limit: "l", Key: keyOfRun(id)}}
		require.NoError(f.t, f.current.StartWith(f.t.Context(), id, script, opts))
	}
}

func (f *splitFleet) signal(id string) {
	require.NoError(f.t, f.engine.Signal(f.t.Context(), id, "go", "now", ""))
}

func (f *splitFleet) requireQueued(ids ...string) {
	for _, id := range ids {
		run, err := f.current.Read(f.t.Context(), "", id)
		require.NoError(f.t, err)
		require.Equal(f.t, "WAITING limit l "+keyOfRun(id), stateOf(run), id)
	}
}

func (f *splitFleet) requireExecutedBy(process string, steps ...string) {
	logs, err := f.current.Effects.Read(f.t.Context())
	require.NoError(f.t, err)
	for _, step := range steps {
		require.Equal(f.t, []string{process}, processesOf(logs[step]), step)
	}
}

// requireStored checks the limit's status and the numbers of its records.
func (f *splitFleet) requireStored(status string, holderRecords, startsRecords int64) {
	var limit struct{ Status string }
	require.NoError(f.t, f.documents.FindOne(f.t.Context(), bson.M{"_id": "l"}).Decode(&limit))
	require.Equal(f.t, status, limit.Status)
	for field, want := range map[string]int64{"_id.holder_of": holderRecords, "_id.starts_of": startsRecords} {
		n, err := f.documents.CountDocuments(f.t.Context(), bson.M{field: "l"})
		require.NoError(f.t, err)
		require.Equal(f.t, want, n, field)
	}
}

// testBothReleasesAdmit leaves the key "busy" at its concurrency, and the key "spent" at its rate.
func testBothReleasesAdmit(f *splitFleet) {
	f.enqueue("busy-1", "busy-2", "spent-1")
	f.doOld("drain")
	f.requireExecutedBy("old", "busy-1 charge", "spent-1 charge")

	f.clock.Advance(splitGracePeriod - time.Minute)
	f.enqueue("spent-2", "spent-3")
	f.drainNew()
	f.requireExecutedBy("new", "spent-2 charge")
	f.requireStored("BUSY", 0, 0)

	f.enqueue("other-1")
	f.doOld("drain")
	f.requireExecutedBy("old", "other-1 charge")
	f.clock.Advance(2 * splitGracePeriod)
	f.drainNew() // finds that pass, and so begins another grace period
	f.clock.Advance(splitGracePeriod - time.Minute)
	f.drainNew()
	f.requireStored("BUSY", 0, 0)
	f.requireQueued("busy-2", "spent-3")
}

func testSplitKeepsUsage(f *splitFleet) {
	f.clock.Advance(time.Minute)
	f.drainNew()
	f.requireStored("SPLIT", 1, 3)
	f.enqueue("other-2", "other-3")
	f.drainNew()
	f.requireExecutedBy("new", "other-2 charge")
	f.requireQueued("busy-2", "spent-3", "other-3")
}

func testReleaseAdmitsNothing(f *splitFleet) {
	restarted := f.startOld(flow.Quota{Concurrency: 50})
	for _, old := range []*peer{f.old, restarted} {
		for _, command := range []string{"drain", "raise-total", "drain", "restore-total", "drain"} {
			require.Contains(f.t, f.ask(old, command), fenceText, command)
			f.clock.Advance(3 * time.Hour)
		}
		f.requireQueued("busy-2", "spent-3", "other-3")
	}
	f.drainNew()
	f.requireQueued("busy-2", "spent-3", "other-3")
	stats, err := f.engine.LimitStats(f.t.Context())
	require.NoError(f.t, err)
	require.Equal(f.t, flow.Limit{PerKey: keyQuota}, stats[0].Limit)
}

func testReleaseExecutesHolders(f *splitFleet) {
	f.signal("busy-1")
	require.Contains(f.t, f.ask(f.old, "drain"), fenceText)
	f.requireExecutedBy("old", "busy-1 ship")
	f.requireQueued("busy-2")
	f.requireStored("SPLIT", 1, 3)

	f.drainNew() // the release's nudge names no ticket, so only the sweep can free the slot
	f.requireExecutedBy("new", "busy-2 charge")
	f.requireStored("SPLIT", 1, 3)
}

func testSplitEnds(f *splitFleet) {
	f.signal("busy-2")
	f.clock.Advance(2 * keyQuota.Per)
	f.drainNew()
	f.requireExecutedBy("new", "spent-3 charge", "other-3 charge")
	f.clock.Advance(2 * keyQuota.Per)
	f.drainNew()
	f.drainNew() // starts expire by the stored time of the previous pass
	f.requireStored("IDLE", 0, 0)

	f.enqueue("busy-3", "busy-4", "spent-4", "spent-5", "spent-6")
	f.doOld("drain")
	f.requireExecutedBy("old", "busy-3 charge", "spent-4 charge", "spent-5 charge")
	f.drainNew()
	f.requireQueued("busy-4", "spent-6")
	f.requireStored("BUSY", 0, 0)
}

// testReleaseRepairsSplitLimit follows docs/upgrading.md#downgrading.
func testReleaseRepairsSplitLimit(f *splitFleet) {
	f.enqueue("busy-1", "busy-2", "busy-3")
	f.drainNew()
	f.requireStored("SPLIT", 1, 1)
	require.NoError(f.t, f.engine.SetQuota(f.t.Context(), "l", "", &flow.Quota{Concurrency: -1}))
	f.enqueue("spent-1", "spent-2", "spent-3")
	f.clock.Advance(keyQuota.Per)

	f.doOld("repair")
	f.doOld("drain")
	f.requireQueued("spent-1")
	f.doOld("restore-total")
	f.doOld("drain")
	f.requireExecutedBy("old", "spent-1 charge", "spent-2 charge")
	f.requireQueued("busy-2", "spent-3")

	f.signal("busy-1")
	f.doOld("drain")
	f.requireExecutedBy("old", "busy-2 charge")
}

// testUpgradeAfterDowngrade begins with the outdated records that the downgrade has left.
func testUpgradeAfterDowngrade(f *splitFleet) {
	f.requireStored("BUSY", 1, 1)
	f.drainNew()
	f.requireQueued("busy-3", "spent-3")
	report, err := f.set.Report(f.t.Context(), "l")
	require.NoError(f.t, err)
	require.Equal(f.t, "busy", report.Keys[0].Key)
	require.Equal(f.t, 1, report.Keys[0].Holders)
	require.Equal(f.t, 2, report.Keys[0].Starts, "the repair has counted its holder as a new start")

	f.clock.Advance(2 * keyQuota.Per)
	f.drainNew()
	f.requireQueued("busy-3")
	f.signal("busy-2")
	f.drainNew()
	f.requireExecutedBy("new", "busy-3 charge", "spent-3 charge")
}
