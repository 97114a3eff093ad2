package compat

import (
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

const lastReleaseWithoutGuard = "e01971f6"

// TestMixedVersionsGuard lets the last release without GuardSignals send signals to guarded runs, and continue them.
func TestMixedVersionsGuard(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, lastReleaseWithoutGuard, strictPeerPackage)
	f := startFleet(t, program, flow.StepOptions{}, func(o *flow.Options) { o.Strict = true })
	for name, test := range map[string]func(strictFleet){
		"Held": testOldSignalHoldsAWait, "Superseded": testReleaseKeepsSupersededSignal, "ReadPart": testReleaseReplaysReadPart,
	} {
		t.Run(name, func(t *testing.T) {
			f.t = t
			f.old.t = t
			test(strictFleet{f, name})
		})
	}
}

func testOldSignalHoldsAWait(f strictFleet) {
	f.current.Deployed[f.id] = func(c *flow.Context) error {
		c.GuardSignals()
		return f.current.Interpret(c, awaitGo)
	}
	f.begin(wf.NewScript(awaitGo))
	f.signalOther()
	f.sendByOld("cancel", f.id)
	f.drain("new")
	require.Contains(f.t, f.inspect(f.id).Summary.Outcome, `because the signal "other" is unread`)
	f.sendByOld("describe", f.id)

	require.NoError(f.t, f.current.Engines[""].DiscardSignals(f.t.Context(), f.id, awaitOther.Name))
	f.sendByOld("describe", f.id)
	f.drainAndRequire("old", "CANCELLED ")
}

func testReleaseKeepsSupersededSignal(f strictFleet) {
	isFirstPeriod := func(c *flow.Context) bool { return c.ChildID("x") == f.id+"/x" }
	f.current.Deployed[f.id] = func(c *flow.Context) error {
		c.GuardSignals(awaitOther.Name)
		_, err := flow.WaitForSignal[int](c, awaitGo.Name, time.Second)
		if err == nil && isFirstPeriod(c) {
			return flow.ContinueAsNew(wf.NewScript())
		}
		if errors.Is(err, flow.ErrTimeout) {
			return nil
		}
		return err
	}
	f.begin(wf.NewScript())
	f.signal("old", f.id) // a string, which does not decode
	require.NoError(f.t, f.current.Engines[""].Signal(f.t.Context(), f.id, awaitGo.Name, 7, ""))
	f.drainAndRequire("new", "WAITING signal go#1")
	f.requireKept(f.id, [][]string{{"signals", "superseded"}}, f.signalOther)
	f.advanceAndDrain("new")
	f.requireState(f.id, "DONE deployed")
}

// testReleaseReplaysReadPart lets the release continue a run whose checkpoint has the field "read".
func testReleaseReplaysReadPart(f strictFleet) {
	f.current.Deployed[f.id] = func(c *flow.Context) error {
		_, err := flow.WaitForSignal[struct{ Cents int }](c, awaitGo.Name, 0)
		return errors.Join(err, f.current.Interpret(c, awaitOther))
	}
	f.do("old", wf.Command{Verb: "deploy any reader", Run: f.id, Name: awaitGo.Name, Script: wf.NewScript(awaitOther)})
	f.begin(wf.NewScript())
	require.NoError(f.t, f.current.Engines[""].Signal(f.t.Context(), f.id, awaitGo.Name, map[string]int{"Cents": 1, "Other": 2}, ""))
	f.drainAndRequire("new", "WAITING signal other#1")
	checkpoints := f.client.Database(f.database).Collection("flow_checkpoints")
	require.NoError(f.t, checkpoints.FindOne(f.t.Context(), bson.M{"_id.run": f.id, "read": `{"Cents":1}`}).Err())
	f.signalOther()
	f.drainAndRequire("old", "DONE deployed")
}
