package compat

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// In these tests the release interprets a run's script, which uses no state, requests, Now or Cancellation, and the current code has a
// newer function. Releases 3 and 4 lack those features altogether.

var (
	// answerGo has the checkpoint of awaitGo. It appends the payload to the state, and replies with the state.
	answerGo = wf.Call{Kind: "answer", Name: "go"}
	// publishNow appends the result of Now to the state.
	publishNow = wf.Call{Kind: "now", Name: "began"}
	awaitOther = wf.Signal("other", 0)
)

// requestFleet is a fleet with the run of one subtest.
type requestFleet struct {
	*fleet
	engine  *flow.Engine
	id      string
	signals int
}

// testFlowRequests uses one database for all cases, because its setup is slow.
func testFlowRequests(t *testing.T, commit, program string) {
	cases := map[string]func(*requestFleet){
		"Kept": testReleaseKeepsRequests, "Taken": testReleaseTakesRequest, "TakenAndFinished": testReleaseTakesRequestAndFinishes,
		"TakenAndContinued": testReleaseTakesRequestAndContinues, "Now": testReleaseAcceptsNow, "NowAndCancel": testReleaseCancelsAfterNow,
		"Reason": testReleaseKeepsReason,
	}
	if predatesActions(commit) {
		cases["CancelAfterEndedReason"] = testOldCancelAfterEndedReason
		cases["CancelReceivedByOld"] = func(f *requestFleet) { testOldCancel(f, "old") }
		cases["CancelReceivedByNew"] = func(f *requestFleet) { testOldCancel(f, "new") }
	}
	if commit == fourthRelease { // release 3 has no reruns, and later releases clear the state
		cases["Rerun"] = testOldRerunKeepsReplies
	}
	t.Run("Requests", func(t *testing.T) {
		t.Parallel()
		f := startFleet(t, program, flow.StepOptions{}, nil)
		for name, test := range cases {
			t.Run(name, func(t *testing.T) {
				f.t, f.old.t = t, t
				test(&requestFleet{fleet: f, engine: f.current.Engines[""], id: name})
			})
		}
	})
}

// begin starts the run with the release's script, and lets the current code execute the deployed calls instead.
func (f *requestFleet) begin(script wf.Script, deployed ...wf.Call) {
	f.deploy(deployed...)
	f.do("new", wf.Command{Verb: "start", Run: f.id, Script: script})
	f.drain("new")
}

// deploy sets the calls of the current code. After a cancelled call, it appends the Cancellation to the state, and continues.
func (f *requestFleet) deploy(calls ...wf.Call) {
	f.current.Deployed[f.id] = func(c *flow.Context) (err error) {
		var state string
		publish := func(text string) string { state += text; c.SetState(state); return state }
		for _, call := range calls {
			switch err = nil; call.Kind {
			case answerGo.Kind:
				err = flow.Answer(c, call.Name, 0, publish)
			case publishNow.Kind:
				publish(flow.Now(c, call.Name).String())
			default:
				err = f.current.Interpret(c, call)
			}
			if errors.Is(err, flow.ErrCancelled) {
				publish(cancellationText(c.Cancellation()))
			} else if err != nil {
				return err
			}
		}
		return nil
	}
}

func cancellationText(at time.Time, reason string) string {
	return fmt.Sprintf("cancelled at %v: %q", at.UTC(), reason)
}

// send stores a request whose payload is its key, and does not wait for the reply.
func (f *requestFleet) send(key string) {
	ctx, cancel := context.WithCancel(f.t.Context())
	defer cancel()
	version, ended := f.inspect(f.id).Summary.Version, make(chan error, 1)
	go func() { ended <- f.engine.Ask(ctx, f.id, answerGo.Name, key, key, nil) }()
	require.Eventually(f.t, func() bool { return f.inspect(f.id).Summary.Version > version }, mongotest.Timeout, 5*time.Millisecond)
	cancel()
	require.Error(f.t, mongotest.Receive(f.t, ended))
}

// requireReply repeats a request.
func (f *requestFleet) requireReply(key, want string, wantErr error) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(f.t.Context(), mongotest.Timeout)
	defer cancel()
	var reply string
	require.ErrorIs(f.t, f.engine.Ask(ctx, f.id, answerGo.Name, "duplicate", key, &reply), wantErr)
	require.Equal(f.t, want, reply)
}

func (f *requestFleet) requirePublished(wantStatus, want string) {
	f.t.Helper()
	var state string
	status, err := f.engine.State(f.t.Context(), f.id, &state)
	require.NoError(f.t, err)
	require.Equal(f.t, wantStatus+" "+want, status+" "+state)
}

// continueIn lets the release end an awaitOther a second later, and the given process execute the run.
func (f *requestFleet) continueIn(process string) {
	f.signals++
	f.advance(time.Second)
	f.do("old", wf.Command{Verb: "signal", Run: f.id, Name: awaitOther.Name, Payload: fmt.Sprint(f.signals)})
	f.drain(process)
}

func testReleaseKeepsRequests(f *requestFleet) {
	f.begin(wf.NewScript(awaitGo, awaitOther, ship, awaitOther, wf.Continue(awaitOther)), answerGo, awaitOther)
	f.send("a")
	f.drain("new")
	f.send("b")
	for _, state := range []string{"WAITING signal other#2", "WAITING signal other#1"} { // the latter after ContinueAsNew
		f.requireKept(f.id, [][]string{{"published"}, {"published_after"}, {"requests"}}, func() { f.continueIn("old") })
		f.requireState(f.id, state)
		f.requirePublished("WAITING", "a")
		f.requireReply("a", "a", nil)
	}
	f.deploy(awaitOther, answerGo)
	f.continueIn("new")
	f.requirePublished("DONE", "b")
	f.requireReply("a", "a", nil)
	f.requireReply("b", "b", nil)
}

func testReleaseTakesRequest(f *requestFleet) {
	f.begin(wf.NewScript(awaitGo, ship, awaitGo), answerGo, ship, answerGo, awaitOther)
	f.send("a")
	f.drain("old")
	f.requireAttempts(f.id+" ship", "old")
	f.requirePublished("WAITING", "")
	f.send("b")
	f.drain("new")
	f.requireReply("a", "a", nil)
	f.requireReply("b", "ab", nil)
	f.requirePublished("WAITING", "ab")
}

func testReleaseTakesRequestAndFinishes(f *requestFleet) {
	f.begin(wf.NewScript(awaitGo), answerGo)
	f.send("taken")
	f.send("unread")
	f.drain("old")
	f.requireState(f.id, "DONE taken")
	f.requireReply("taken", "", flow.ErrNoReply)
	f.requireReply("unread", "", flow.ErrFinished)
}

func testReleaseTakesRequestAndContinues(f *requestFleet) {
	f.begin(wf.NewScript(awaitGo, wf.Continue(awaitGo)), answerGo, answerGo)
	f.send("a")
	f.drain("old")
	f.send("b")
	f.drain("new")
	f.requireReply("a", "", flow.ErrNoReply)
	f.requireReply("b", "b", nil)
	f.drain("new")
	f.requirePublished("WAITING", "b")
}

func testOldRerunKeepsReplies(f *requestFleet) {
	f.begin(wf.NewScript(), answerGo)
	f.send("a")
	f.send("unread")
	f.drain("new")
	f.requireReply("unread", "", flow.ErrFinished)

	f.do("old", wf.Command{Verb: "rerun", Run: f.id})
	f.drain("new")
	f.requirePublished("WAITING", "a") // until the next SetState
	f.requireReply("a", "a", nil)
	f.requireReply("unread", "", flow.ErrNoReply) // the release has not recorded that no wait took it
	f.send("b")
	f.drain("new")
	f.requireReply("b", "b", nil)
	f.requirePublished("DONE", "b")
}

func testReleaseAcceptsNow(f *requestFleet) {
	calls, began := []wf.Call{publishNow, awaitOther, ship, awaitOther, awaitOther}, f.now.String()
	f.begin(wf.NewScript(calls[1:]...), calls...)
	f.sendByOld("describe", f.id)
	f.continueIn("old")
	f.requireAttempts(f.id+" ship", "old")
	f.continueIn("new")
	f.continueIn("old")
	f.requireState(f.id, "DONE 1 ship 2 3")
	f.requirePublished("DONE", began)
}

// testReleaseCancelsAfterNow checks that the release does not delay a cancellation in order to reach the checkpoint of Now.
func testReleaseCancelsAfterNow(f *requestFleet) {
	f.begin(wf.NewScript(charge, awaitGo).WithUndo(refund), charge, publishNow, awaitGo)
	f.sendByOld("cancel", f.id)
	f.drain("old")
	f.requireState(f.id, "CANCELLED charge refund")
}

func testReleaseKeepsReason(f *requestFleet) {
	f.begin(wf.NewScript(awaitGo).WithUndo(awaitOther), awaitGo, awaitOther)
	require.NoError(f.t, f.engine.CancelWith(f.t.Context(), f.id, "too expensive"))
	want := cancellationText(f.now, "too expensive")
	f.advance(time.Second)
	f.sendByOld("cancel", f.id)
	f.drain("old")
	f.continueIn("new")
	f.requirePublished("DONE", want)
}

func testOldCancel(f *requestFleet, receiver string) {
	f.begin(wf.NewScript(awaitGo).WithUndo(awaitOther), awaitGo)
	f.requireOldCancelHasCheckpointTime(receiver)
}

func testOldCancelAfterEndedReason(f *requestFleet) {
	f.begin(wf.NewScript(awaitOther).WithUndo(wf.Continue(awaitGo)), awaitOther)
	require.NoError(f.t, f.engine.CancelWith(f.t.Context(), f.id, "ended"))
	f.drain("old")
	f.requireState(f.id, "WAITING signal go#1")
	f.requireOldCancelHasCheckpointTime("new")
}

// requireOldCancelHasCheckpointTime lets the release cancel a run in awaitGo, and the receiver store the checkpoint. Two replays follow.
func (f *requestFleet) requireOldCancelHasCheckpointTime(receiver string) {
	f.deploy(awaitGo, awaitOther, awaitOther)
	f.sendByOld("cancel", f.id)
	f.advance(time.Second)
	f.drain(receiver)
	want := cancellationText(f.now, "")
	for _, status := range []string{"WAITING", "DONE"} {
		f.continueIn("new")
		f.requirePublished(status, want)
	}
}
