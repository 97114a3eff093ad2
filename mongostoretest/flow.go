package mongostoretest

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file inspects the runs of a flow.Engine for RunFor and RunUntilIdle.

func isFlowEngine(relay Relay) bool {
	_, ok := relay.(*flow.Engine)
	return ok
}

// anyRunCalledGoexit reports whether a workflow or step called t.Fatal or runtime.Goexit. An engine stores such an exit as the error of a
// failed attempt and retries, so Drain returns no error. Without this check, RunFor would repeat the failed step for days of simulated
// time. A failed read is ignored, because the next Drain reports the database error.
func anyRunCalledGoexit(ctx context.Context, relays []Relay) bool {
	isGoexit := func(call flow.Pending) bool { return strings.Contains(call.Error, "called runtime.Goexit") }
	for _, relay := range relays {
		engine, ok := relay.(*flow.Engine)
		if !ok {
			continue
		}
		page, err := engine.Store().List(ctx, mongostore.ListOptions{Statuses: []string{runformat.Retrying}})
		if err != nil {
			continue
		}
		for _, summary := range page.Items {
			calls := []flow.Pending{{Error: summary.Outcome}}
			if strings.Contains(summary.ActivePath, ", ") { // several calls are pending, but the summary has only one error
				if run, err := engine.Describe(ctx, summary.ID); err == nil {
					calls = run.Pending
				}
			}
			if slices.ContainsFunc(calls, isGoexit) {
				return true
			}
		}
	}
	return false
}

// formatRun returns a run's status and its pending calls.
func formatRun(run *flow.Description) string {
	var b strings.Builder
	fmt.Fprintf(&b, "run %s of workflow %s has status %s", run.Summary.ID, run.Summary.DefinitionID, run.Summary.Status)
	isPending := map[string]bool{}
	for _, call := range run.Pending {
		isPending[call.Name] = true
	}
	for _, call := range run.Pending {
		switch selectCall, _ := runformat.ParseSelectSource(call.Name, isPending); {
		case call.Name == runformat.StartCall, call.Name == runformat.DeadlineCall:
			fmt.Fprintf(&b, "\n  %s at %s", call.Name, formatTime(call.Until))
		case selectCall != "": // a source of a Select, whose own line shows the timeout
			fmt.Fprintf(&b, "\n  %s", call.Name)
		case runformat.IsLimitCall(call.Name):
			fmt.Fprintf(&b, "\n  %s, waiting for a slot since %s", call.Name, formatTime(call.Since))
		case call.Attempts > 0:
			fmt.Fprintf(&b, "\n  %s, tried %s, next at %s: %s", call.Name, formatAttemptCount(call.Attempts), formatTime(call.Until), joinLines(call.Error))
		case call.Error != "":
			fmt.Fprintf(&b, "\n  %s, postponed until %s: %s", call.Name, formatTime(call.Until), joinLines(call.Error))
		case call.Until.IsZero():
			fmt.Fprintf(&b, "\n  %s, without a timeout", call.Name)
		default:
			fmt.Fprintf(&b, "\n  %s, until %s", call.Name, formatTime(call.Until))
		}
	}
	return b.String()
}
