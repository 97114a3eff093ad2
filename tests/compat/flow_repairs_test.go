package compat

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// testFlowRepairs lets the current code repair runs that only the release executes.
func testFlowRepairs(t *testing.T, program string) {
	t.Run("Repairs", func(t *testing.T) {
		t.Parallel()
		f := startFleet(t, program, flow.StepOptions{}, nil)
		testReleaseFinishesRewoundRuns(f)
		testReleaseFinishesResolvedRuns(f)
	})
}

// repairPaused pauses a run during the repair.
func (f *fleet) repairPaused(id string, repair func(*flow.Engine) error) {
	f.t.Helper()
	f.sendByOld("pause", id)
	require.NoError(f.t, repair(f.current.Engines[""]), id)
	f.sendByOld("end pause", id)
}

func (f *fleet) finishInRelease() {
	for turn := 0; len(f.sendDueActions()) > 0; turn++ {
		require.Less(f.t, turn, 20, "unfinished runs: %+v", f.sendDueActions())
		f.advance(wf.Moment)
		f.drain("old")
	}
}

func testReleaseFinishesRewoundRuns(f *fleet) {
	const checkpoints = 13
	t, script := f.t, wf.NewScript(
		wf.Step("a"), wf.Payment("b"), wf.Child("", "near", wf.Step("work")), awaitGo, wf.Transaction("c"),
		wf.Parallel([]wf.Call{wf.Sleep("nap", wf.Moment), wf.Step("d")}, []wf.Call{wf.Flaky("e")}),
		wf.Child(wf.MailQueue, "far", wf.Step("work")), wf.Signal("never", wf.Moment), wf.Step("f"))
	for i := range checkpoints {
		f.do("old", wf.Command{Verb: "start", Run: fmt.Sprint("rewound-", i), Script: script})
		f.signal("old", fmt.Sprint("rewound-", i))
	}
	f.finishInRelease()
	before, ends, isDropped := f.stepLogs(), map[string]string{}, map[string]bool{}
	for i := range checkpoints {
		id, payload := fmt.Sprint("rewound-", i), "now"
		d, err := f.current.Engines[""].Describe(t.Context(), id)
		require.NoError(t, err)
		require.Len(t, d.Checkpoints, checkpoints)
		from := d.Checkpoints[i]
		f.repairPaused(id, func(e *flow.Engine) error {
			err := e.Rewind(t.Context(), id, from.Name)
			if strings.HasPrefix(from.Name, "child ") {
				require.ErrorIs(t, err, mongostore.ErrInvalid)
				return nil
			}
			for _, cp := range d.Checkpoints[i:] {
				kind, name, _ := strings.Cut(cp.Name, " ")
				isDropped[map[string]string{"step": id + " " + name, "start": name + " work"}[kind]] = true
			}
			return err
		})
		if from.Kind == "signal" {
			payload = "again"
			f.do("old", wf.Command{Verb: "signal", Run: id, Name: "go", Payload: payload})
		}
		ends[id] = "DONE a b (work) " + payload + " c d e (work) timeout f"
	}
	f.finishInRelease()
	for id, end := range ends {
		f.requireState(id, end)
	}
	for step, log := range f.stepLogs() {
		requireRepeatedIfDropped(t, before[step], log, isDropped[step])
	}
}

func requireRepeatedIfDropped(t *testing.T, before, after wf.StepLog, isDropped bool) {
	if !isDropped {
		require.Equal(t, before, after)
		return
	}
	added := after.Attempts[len(before.Attempts):]
	if after.Kind == "transaction" { // it may run again after a transient error
		require.Equal(t, 2, after.LedgerEntries, after.ID)
		added = slices.Compact(added)
	}
	require.Len(t, added, 1, after.ID)
	require.NotEqual(t, before.Attempts[0].IdempotencyKey, added[0].IdempotencyKey, after.ID)
}

func testReleaseFinishesResolvedRuns(f *fleet) {
	for id, test := range map[string]struct {
		call    wf.Call
		rewinds bool
		result  any
		failure error
		end     string
	}{
		"result":        {call: wf.Flaky("tax"), result: 19, end: "^DONE tax ship$"},
		"zero-value":    {call: wf.Flaky("tax"), end: "^DONE tax ship$"},
		"failure":       {call: wf.Flaky("tax"), failure: errors.New("disputed"), end: "^FAILED .*disputed"},
		"branch":        {call: wf.Parallel([]wf.Call{wf.Flaky("tax")}, []wf.Call{charge}), result: 19, end: "^DONE tax charge ship$"},
		"after-failure": {call: wf.Broken("tax"), rewinds: true, result: 19, end: "^DONE tax ship$"},
		"after-success": {call: wf.Payment("tax"), rewinds: true, result: 19, end: "^DONE tax ship$"},
	} {
		f.do("old", wf.Command{Verb: "start", Run: id, Script: wf.NewScript(test.call, ship)})
		f.drain("old")
		f.repairPaused(id, func(e *flow.Engine) error {
			if test.rewinds {
				require.NoError(f.t, e.Rewind(f.t.Context(), id, "step tax"))
			}
			return e.ResolveStep(f.t.Context(), id, "step tax", test.result, test.failure)
		})
		f.drain("old")
		run, err := f.current.Read(f.t.Context(), "", id)
		require.NoError(f.t, err)
		require.Regexp(f.t, test.end, stateOf(run), id)
		f.requireAttempts(id+" tax", "old")
	}
}
