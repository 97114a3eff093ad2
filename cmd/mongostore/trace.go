package main

import (
	"context"
	"flag"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

var traceCmd = subcommand{
	name:         "trace",
	argsSynopsis: "ID",
	minArgs:      1,
	maxArgs:      1,
	defineFlags:  traceCommand,
	summary:      "show the timeline of an execution",
	help:         "  The time of a step is when it was committed, if that was recorded.\n" + idWithLeadingDashHelp,
}

func traceCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, args []string) error {
		if a.useOutbox {
			return usageErrorf("trace cannot be used with -outbox; to inspect an event, use `mongostore show -outbox`")
		}
		if a.useFlow {
			return usageErrorf("trace cannot be used with runs; to see a run's checkpoints, use `%s`", a.queueCommand("show"))
		}
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		var steps []bson.Raw
		if err := x.ReadTrace(ctx, args[0], &steps); err != nil {
			return err
		}
		if len(steps) == 0 {
			return &exitError{exitNotFound, "no timeline found for " + shellQuoteID(args[0]), "the execution does not exist, or the application records no trace steps"}
		}
		if !a.jsonOutput {
			return x.printTrace(ctx, args[0], steps)
		}
		for _, step := range steps { // commit times are left out, because any field name for them could clash with the application's
			if err := a.printJSON(toExtendedJSON(step)); err != nil {
				return err
			}
		}
		return nil
	}
}

// printTrace prints the steps with their commit times, which need a second read. A commit between the two reads may have shifted the steps,
// so printTrace pairs each step with its time by the step's content instead of its position. The content is unique, because it includes the
// step's number.
func (x *executionBackend) printTrace(ctx context.Context, id string, steps []bson.Raw) error {
	inspection, err := x.Inspect(ctx, id)
	if err != nil {
		return err
	}
	committedAt := map[string]time.Time{}
	for i, at := range inspection.TraceTimes {
		committedAt[string(inspection.Trace[i])] = at
	}
	for _, step := range steps {
		x.app.printTraceStep(step, committedAt[string(step)])
	}
	return nil
}

// printTraceStep prints one step of an execution's trace (its recorded history). The output has the step's
// number, its commit time, and then its fields. An unknown commit time is left blank.
func (a *app) printTraceStep(step bson.Raw, committedAt time.Time) {
	elements, _ := step.Elements() // a malformed step yields the elements that could be parsed
	at := strings.Repeat(" ", len(time.DateTime)+1)
	if !committedAt.IsZero() {
		at = formatTime(committedAt)
	}
	index, _ := rawbson.WholeNumber(step.Lookup("index"))
	a.printf("%5d  %s", index, at)
	column := 7 + len(at)
	const indent = 29
	for _, e := range elements {
		if e.Key() == "index" {
			continue
		}
		field := a.fitToTerminalWidth(e.Key()+"="+formatBSONValue(e.Value()), indent)
		if width := len([]rune(field)) + 2; a.terminalColumns > 0 && column+width > a.terminalColumns {
			a.printf("\n%*s%s", indent, "", field)
			column = indent + width - 2
		} else {
			a.printf("  %s", field)
			column += width
		}
	}
	a.printf("\n")
}

// formatBSONValue formats a string without quotes, and any other BSON value as Extended JSON.
func formatBSONValue(v bson.RawValue) string {
	if text, ok := v.StringValueOK(); ok {
		return text
	}
	text, err := bson.MarshalExtJSON(bson.D{{Key: "", Value: v}}, false, false)
	if err != nil {
		return err.Error()
	}
	return string(text[len(`{"":`) : len(text)-1])
}
