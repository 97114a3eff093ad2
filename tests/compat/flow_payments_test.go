package compat

import (
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// Releases 3 and 4 do not store a step's role, so any of their steps may be a payment. testFlowActions runs these cases.

func testReleaseAcceptsRoles(f *actionFleet) {
	f.startWith("roles", flow.StartOptions{}, wf.Step("check"), wf.Payment("pay"), wf.Flaky("mail"), ship)
	f.drain("new")
	filter := bson.M{"_id.run": "roles", "role": bson.M{"$in": bson.A{"plain", "payment"}}}
	withRole, err := f.client.Database(f.database).Collection("flow_checkpoints").CountDocuments(f.t.Context(), filter)
	require.NoError(f.t, err)
	require.EqualValues(f.t, 2, withRole)

	f.sendByOld("describe", "roles")
	f.requireKept("roles", [][]string{{"calls", "step mail", "role"}}, func() { f.sendByOld("resume", "roles") })
	f.advance(time.Second)
	f.drain("old")
	f.requireState("roles", "DONE check pay mail ship")
	f.requireAttempts("roles pay", "new")
	f.requireAttempts("roles mail", "new", "old")
}

// continueAfterDeploy lets each version execute step in a run "<name>-<version>", which then waits for a signal. The current code
// continues both runs with the deployed calls, after the command verb.
func (f *actionFleet) continueAfterDeploy(name string, step wf.Call, verb string, deployed ...wf.Call) {
	for _, process := range []string{"old", "new"} {
		id := name + "-" + process
		f.startWith(id, flow.StartOptions{}, step, awaitGo)
		f.drain(process)
		f.requireAttempts(id+" "+step.Name, process)
		f.deploy(id, deployed...)
		f.do("new", wf.Command{Verb: verb, Run: id, Name: "go", Payload: "now"})
		f.drain("new")
	}
}

func testOldPaymentIsNotReported(f *actionFleet) {
	f.continueAfterDeploy("hidden", wf.Payment("pay"), "signal", reject)
	for id, want := range map[string][]string{"hidden-old": nil, "hidden-new": {"pay"}} {
		f.requireStatus(id, "FAILED")
		require.Equal(f.t, want, f.describe(id).UnreachedPayments, id)
	}
}

// testCancelReachesOldStepBehindAction adds an action before a stored step. The function must reach that step if it may be a payment.
func testCancelReachesOldStepBehindAction(f *actionFleet) {
	f.continueAfterDeploy("behind", charge, "cancel", bookHotel, wf.Step("audit"), charge, awaitGo)
	f.requireActions("behind-old", "CANCELLED, hotel undone")
	require.Equal(f.t, "signal go#1", f.cancelledCall("behind-old"))
	f.requireActions("behind-new", "CANCELLED")
	require.Equal(f.t, "step hotel", f.cancelledCall("behind-new"))
}

func (f *actionFleet) cancelledCall(id string) string {
	for _, cp := range f.describe(id).Checkpoints {
		if cp.Kind == "cancelled" {
			return cp.Name
		}
	}
	return ""
}

// testCancelSearchesForOldStep removes a stored step and the wait. Only the search for a possible payment may begin another payment.
func testCancelSearchesForOldStep(f *actionFleet) {
	f.continueAfterDeploy("removed", wf.Step("check"), "cancel", wf.Payment("pay"))
	f.requireState("removed-old", "DONE deployed")
	f.requireAttempts("removed-old pay", "new")
	f.requireState("removed-new", "RETRYING blocked")
	f.requireAttempts("removed-new pay")
	f.sendByOld("terminate", "removed-new")
}
