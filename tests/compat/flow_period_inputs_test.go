package compat

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	wf "github.com/execstore/mongostore/tests/compat/workflows"
)

// lastReleaseWithoutPeriodInputs keeps periods, but does not know period_input.
const lastReleaseWithoutPeriodInputs = "e01971f"

// inputsFleet also has the mongostore command of the release.
type inputsFleet struct {
	periodsFleet
	command string
}

// TestMixedVersionsPeriodInputs lets an engine that keeps the inputs of periods share runs with the last release that does not.
func TestMixedVersionsPeriodInputs(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, lastReleaseWithoutPeriodInputs, strictPeerPackage)
	command := b.program(t, lastReleaseWithoutPeriodInputs, "cmd/mongostore")
	for name, test := range map[string]func(inputsFleet){
		"OldShow": testReleaseShowsPeriodsWithInputs, "OldReplay": testReleaseReplaysCheckpointWithInput,
		"OldRewind": testReleaseEndsPeriodWithoutInput, "OldRetention": testReleaseKeepsInputsUntilTheRetentionEnds,
		"OldErase": testReleaseErasesInputs, "OldEraseOfEmptyPeriod": testScanDeletesInputThatReleaseHasLeft,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f := startFleet(t, program, flow.StepOptions{}, func(o *flow.Options) { o.KeepPeriods = 10 })
			f.sendByOld("terminate", "schedule tick") // or it would catch up with months of ticks
			test(inputsFleet{periodsFleet{strictFleet{f, name}}, command})
		})
	}
}

// pastRetention also makes the weekly scan due.
const pastRetention = 31 * 24 * time.Hour

func (f inputsFleet) oldArgs(args ...string) []string {
	return append(args, "-uri", mongotest.ReplicaSet(f.t).URI(), "-db", f.database, "-flow")
}

func (f inputsFleet) runOldCommand(args ...string) string {
	return runInDir(f.t, ".", f.command, f.oldArgs(args...)...)
}

// startOldMonitor returns a function that reads the page of a period.
func (f inputsFleet) startOldMonitor() (readPeriod func(number int) string) {
	t := f.t
	cmd := exec.CommandContext(t.Context(), f.command, f.oldArgs("monitor", "-listen", "127.0.0.1:0")...)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // the end of the context kills it
	address, err := bufio.NewReader(out).ReadString('\n')
	require.NoError(t, err)
	return func(number int) string {
		response, err := http.Get(fmt.Sprintf("%s?page=execution&id=%s&period=%d", strings.TrimSpace(address), f.id, number))
		require.NoError(t, err)
		defer func() { require.NoError(t, response.Body.Close()) }()
		page, err := io.ReadAll(response.Body)
		require.NoError(t, err)
		require.Equal(t, http.StatusOK, response.StatusCode, "%s", page)
		return string(page)
	}
}

func (f inputsFleet) countInputs() int {
	filter := bson.M{"period_input": bson.M{"$exists": true}}
	n, err := f.client.Database(f.database).Collection("flow_checkpoints").CountDocuments(f.t.Context(), filter)
	require.NoError(f.t, err)
	return int(n)
}

func (f inputsFleet) firstCallOfInput(period int) string {
	var input wf.Script
	require.NoError(f.t, f.describePeriod(period).DecodeInput(&input))
	return input.Calls[0].Name
}

// beginWithEmptyPeriod ends a period without checkpoints, and then the month "jan".
func (f inputsFleet) beginWithEmptyPeriod() {
	f.begin(wf.NewScript(wf.Continue(monthsOf("jan", "feb").Calls...)))
	f.endMonths("new")
	require.Equal(f.t, 2, f.countInputs())
}

func testReleaseShowsPeriodsWithInputs(f inputsFleet) {
	f.beginWithEmptyPeriod()
	readPage := f.startOldMonitor()

	for i, want := range []string{"[]", "[{step jan} {signal go#1}]"} {
		var shown struct {
			Checkpoints []struct{ Name string }
			Missing     int `json:"missing_checkpoints"`
		}
		require.NoError(f.t, json.Unmarshal([]byte(f.runOldCommand("show", f.id, "-json", "-period", fmt.Sprint(i+1))), &shown))
		require.Equal(f.t, want, fmt.Sprint(shown.Checkpoints))
		require.Zero(f.t, shown.Missing)
		require.NotRegexp(f.t, "incomplete|damaged", readPage(i+1))
	}
	require.Contains(f.t, readPage(1), "No step returned in this period")
	require.Contains(f.t, readPage(2), f.seenKey("jan", 0))
	require.NotContains(f.t, f.runOldCommand("show", f.id), "damaged")
	f.endMonths("old")
	require.Equal(f.t, "DONE", f.describe().Summary.Status)
}

// testReleaseReplaysCheckpointWithInput leaves an input in the current period, as an aborted rerun does.
func testReleaseReplaysCheckpointWithInput(f inputsFleet) {
	f.begin(wf.NewScript(wf.Step("a"), wf.Broken("b")))
	session, err := f.client.StartSession()
	require.NoError(f.t, err)
	defer session.EndSession(f.t.Context())
	require.NoError(f.t, session.StartTransaction())
	ctx := mongo.NewSessionContext(f.t.Context(), session)
	require.NoError(f.t, f.current.StartWith(ctx, f.id, monthsOf("jan"), flow.StartOptions{Rerun: true}))
	require.NoError(f.t, session.AbortTransaction(ctx))
	require.Equal(f.t, 1, f.countInputs())

	f.do("old", wf.Command{Verb: "repair and resume", Run: f.id, Name: "b"})

	f.drainAndRequire("old", "DONE a b")
	f.requireAttempts(f.id+" a", "new")
}

func testReleaseEndsPeriodWithoutInput(f inputsFleet) {
	f.begin(monthsOf("jan", "feb", "mar"))
	f.endMonths("new")

	f.rewindByOld("step feb", "")

	require.Equal(f.t, "jan", f.firstCallOfInput(1))
	require.ErrorIs(f.t, f.describePeriod(2).DecodeInput(new(wf.Script)), mongostore.ErrNotFound)
	require.Zero(f.t, f.describePeriod(2).MissingCheckpoints)
}

func testReleaseKeepsInputsUntilTheRetentionEnds(f inputsFleet) {
	f.begin(monthsOf("jan", "feb"))
	f.endMonths("new")
	f.advance(pastRetention)
	f.drain("old")
	require.Equal(f.t, "jan", f.firstCallOfInput(1))

	f.endMonths("old")
	f.advance(pastRetention)
	f.drain("old")

	require.Zero(f.t, f.countInputs())
}

func testReleaseErasesInputs(f inputsFleet) {
	f.begin(monthsOf("jan", "feb"))
	f.endMonths("new", "new")
	require.Equal(f.t, 1, f.countInputs())

	f.runOldCommand("erase", f.id, "-yes")

	require.Zero(f.t, f.countInputs())
}

func testScanDeletesInputThatReleaseHasLeft(f inputsFleet) {
	f.beginWithEmptyPeriod()
	f.endMonths("new")
	f.runOldCommand("erase", f.id, "-yes")
	require.Equal(f.t, 1, f.countInputs())

	f.advance(pastRetention)
	f.drain("new")

	require.Zero(f.t, f.countInputs())
}
