package flow_test

import (
	"bytes"
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestChildThatAFormerLeaseHolderCreatesCancelsItself(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, afterEnd := range map[string]func(*fixture, *flow.Engine, intWorkflow){
		"terminated": func(*fixture, *flow.Engine, intWorkflow) {},
		"deleted":    func(f *fixture, e *flow.Engine, _ intWorkflow) { require.NoError(f.t, e.Delete(f.ctx(), "run")) },
		"replaced": func(f *fixture, _ *flow.Engine, w intWorkflow) {
			startWith(f, w, "run", flow.StartOptions{Rerun: true})
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				e := f.engine(flow.Options{})
				registerProcedure(e, "child", steps.step("charge"))
				parent := registerProcedure(e, "parent", waitFor("end"))
				start(f, parent, "run", 0)
				created, crashed := make(chan struct{}), make(chan struct{})
				var former *freezingProcess
				monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
					switch commandTarget(e.Command) {
					case "insert flow_executions":
						former.freeze()
					case "insert flow_checkpoints":
						close(created)
						<-crashed
					}
				}}
				former = newFreezingProcessOn(f, f.server.Client(t, options.Client().SetMonitor(monitor)), 1)
				registerProcedure(former.Engine, "parent", startsChild(registerProcedure(former.Engine, "child", inOrder()), "child"))
				require.True(t, former.drainUntilFrozen(1))
				t.Cleanup(func() { close(crashed) })
				require.NoError(t, e.Terminate(f.ctx(), "run", ""))
				f.drain(e)
				afterEnd(f, e, parent)
				go former.thaw()
				awaitClosed(f, created)

				f.drain(e)

				f.requireStatus(e, "child", "CANCELLED")
				require.Empty(t, steps.all())
			})
		})
	}
}

func isReadOfParent(command bson.Raw) bool {
	return command.Lookup("projection", "member").Type != 0 && command.Lookup("projection", "status").Type != 0
}

func TestAttachedChildReadsOnlyItsParentAndOnlyOnce(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		f.client, f.db = f.server.Database(t)
		e, rec := engineWithRecorder(f, flow.Options{})
		w := registerUndoingChild(e, new(stepJournal))
		start(f, registerProcedure(e, "parent", inParallel(awaitsChild(w, "attached"), func(c *flow.Context) error {
			_, err := flow.RunChild(c, w, "detached", 0)
			return err
		})), "run", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "attached", "go", 1, ""))
		f.drain(e)

		var costs []int64
		for _, find := range commandsTo(rec, "find flow_executions") {
			if isReadOfParent(find) {
				cost := mongotest.Explain(t, f.client.Database(f.db), find)
				require.False(t, cost.CollectionScan())
				costs = append(costs, cost.DocsExamined)
			}
		}
		require.Equal(t, []int64{1}, costs)
	})
}

func TestStaleReadOfItsParentDoesNotCancelAChild(t *testing.T) {
	t.Parallel()
	f := newFixture(t, mongotest.ReplicaSet(t))
	e, proxy := engineBehindProxy(f, flow.Options{})
	start(f, registerProcedure(e, "parent", awaitsChild(registerProcedure(e, "child", new(stepJournal).step("charge")), "child")), "run", 0)
	var staleReads atomic.Int64
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if isReadOfParent(m.Request) && !bytes.Contains(m.Request, []byte("linearizable")) {
			const prefix = `"generation":"`
			copy(m.Reply[bytes.Index(m.Reply, []byte(prefix))+len(prefix):], "00000001") // the time of an earlier generation
			staleReads.Add(1)
		}
		return mongotest.Pass
	})

	f.drain(e)

	require.Equal(t, int64(1), staleReads.Load())
	f.requireStatus(e, "child", "DONE")
}
