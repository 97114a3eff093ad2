package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// itemRow is an item of a run's stream. Scripts depend on its JSON field names.
type itemRow struct {
	Position int64           `json:"position"`
	Step     string          `json:"step"`
	Attempt  int64           `json:"attempt"`
	Discard  bool            `json:"discard,omitempty"`
	Value    json.RawMessage `json:"value,omitempty"`
}

func newItemRow(item flow.Item) itemRow {
	row := itemRow{Position: item.Position, Step: item.Step, Attempt: item.Attempt, Discard: item.Discard}
	_ = item.Decode(&row.Value) // Value stays empty if there is none, or if it needs the application's Codec
	return row
}

func (r itemRow) line(a *app) string {
	value := string(r.Value)
	switch {
	case r.Discard:
		value = fmt.Sprintf("(discards this step's items since %d)", r.Attempt)
	case value == "":
		value = "(needs the application's codec)"
	}
	return a.fitToTerminalWidth(fmt.Sprintf("%5d  %s  %s", r.Position, r.Step, value), 0) + "\n"
}

var streamCmd = subcommand{
	name:         "stream",
	argsSynopsis: "RUN",
	minArgs:      1,
	maxArgs:      1,
	defineFlags:  streamCommand,
	impliesFlow:  true,
	summary:      "print the items that the steps of a workflow run have emitted",
	help: `  Each line has an item's position, its step and its value as JSON. A discard
  voids the items of a step's earlier attempt. Values that need a custom codec
  are omitted. -follow also waits while the server is unavailable.
  Example: mongostore stream -follow -json chat-42
`,
}

func streamCommand(flags *flag.FlagSet) commandFunc {
	follow := flags.Bool("follow", false, "wait for more items until the run has finished")
	return func(ctx context.Context, a *app, args []string) error {
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		id := args[0]
		if *follow {
			err = x.followStream(ctx, id)
		} else {
			err = x.printStoredItems(ctx, id)
		}
		switch {
		case errors.Is(err, flow.ErrItemsExpired):
			return &exitError{exitNotFound, "the next items are past flow.Options.Retention, and were deleted", "run the command again"}
		case errors.Is(err, mongostore.ErrNotFound) && !a.queueHasRun(ctx, a.queueName, id):
			// The case checks that no run has this ID, because ErrNotFound can also mean that a new run has replaced the streamed one.
			return a.executionNotFoundError(id)
		}
		return err
	}
}

func (x *executionBackend) followStream(ctx context.Context, id string) error {
	for item, err := range x.engine.Stream(ctx, id, 0) {
		if err == nil {
			err = x.app.printItem(item)
		}
		if err != nil {
			return err
		}
	}
	x.app.logf("%s has finished; see %s", x.app.nameItem(id), x.app.suggest("show", id))
	return nil
}

// printStoredItems prints the items that the run has streamed so far, and does not wait for more.
func (x *executionBackend) printStoredItems(ctx context.Context, id string) error {
	run, err := x.engine.Describe(ctx, id)
	if err != nil {
		return err
	}
	if len(run.Items) == 0 {
		x.app.logf("%s has no items", x.app.nameItem(id))
		return nil
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// Engine.Stream would wait forever for an unavailable server, so time out each read.
	stalled := time.AfterFunc(operationTimeout, func() { cancel(context.DeadlineExceeded) })
	defer stalled.Stop()
	for item, err := range x.engine.Stream(ctx, id, 0) {
		// Stop the timer while printing, because a pager may block the output for a long time.
		stalled.Stop()
		if errors.Is(err, context.Canceled) {
			return context.Cause(ctx)
		}
		if err == nil {
			err = x.app.printItem(item)
		}
		if err != nil || item.Position >= run.Items[len(run.Items)-1].Position {
			return err
		}
		stalled.Reset(operationTimeout)
	}
	return nil
}

// printItem prints one item. Unlike other text output, it returns a write error, so that -follow ends when its reader has gone away.
func (a *app) printItem(item flow.Item) error {
	if a.jsonOutput {
		return a.printJSON(newItemRow(item))
	}
	_, err := fmt.Fprint(a.stdout, newItemRow(item).line(a))
	return err
}
