package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/outbox"
)

var showCmd = subcommand{
	name:                  "show",
	argsSynopsis:          "ID",
	minArgs:               1,
	maxArgs:               1,
	defineFlags:           showCommand,
	triesQueuesIfNotFound: true,
	summary:               "show an execution or a run: why it is waiting, its entries and its data",
	help:                  idWithLeadingDashHelp,
}

func showCommand(flags *flag.FlagSet) commandFunc {
	period := flags.Int("period", 0, "show the steps of the run's period `NUMBER`; implies -flow")
	keyOf := flags.String("key-of", "",
		"print only the idempotency key of `CALL`, such as 'step charge', even if the run has not reached it; implies -flow")
	return func(ctx context.Context, a *app, args []string) error {
		if a.useOutbox {
			return a.showEvent(ctx, args[0])
		}
		showsPeriod := a.line.given["period"] != "" || *keyOf != ""
		if showsPeriod {
			a.selectStore(true)
		}
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		inspection, err := x.inspectByExecutionOrEntryID(ctx, args[0])
		if errors.Is(err, mongostore.ErrNotFound) {
			return a.executionNotFoundError(args[0])
		}
		if err != nil {
			return err
		}
		if showsPeriod {
			return x.showPeriod(ctx, inspection.Summary.ID, *period, *keyOf)
		}
		d := newExecutionDetails(inspection, a.now())
		readErr := inspection.Summary.Err // reported after the parts that could be read
		if readErr == nil && x.engine != nil {
			readErr = d.addRun(ctx, a, x.engine)
		}
		readErr = cmp.Or(readErr, d.addBlockedDescendants(ctx, x), d.addPauseOfWorkflow(ctx, x))
		if d.Restored {
			d.Why = "paused after a restore; check its effects, then use " + a.suggest("resume", d.ID)
		} else if !d.PausedAt.IsZero() {
			d.Why = "paused for " + a.formatAge(d.PausedAt) + "; use " + a.suggest("resume", d.ID)
		}
		if a.jsonOutput {
			err = a.printJSON(d)
		} else {
			d.print(a)
		}
		return cmp.Or(err, readErr)
	}
}

// inspectByExecutionOrEntryID inspects an execution, given its own ID or the ID of one of its entries.
func (x *executionBackend) inspectByExecutionOrEntryID(ctx context.Context, id string) (*mongostore.Inspection, error) {
	inspection, err := x.Inspect(ctx, id)
	if owner := admin.ExecutionIDOfEntryID(id); owner != "" && errors.Is(err, mongostore.ErrNotFound) {
		return x.Inspect(ctx, owner)
	}
	return inspection, err
}

// executionDetails is the output of the show subcommand. Scripts depend on its JSON field names.
type executionDetails struct {
	executionRow
	Why             string               `json:"why"` // the reason why the execution is waiting
	Bytes           int                  `json:"bytes"`
	ProcessedEvents int                  `json:"handled_events"` // number of event IDs kept for deduplication
	LeasedUntil     time.Time            `json:"leased_until,omitzero"`
	RunningSince    time.Time            `json:"running_since,omitzero"`
	Pending         []pendingOrDeadEntry `json:"owes"`
	Dead            []pendingOrDeadEntry `json:"dead"`
	State           json.RawMessage      `json:"state"`

	BlockedDescendants []blockedDescendant `json:"blocked_descendants,omitempty"`
	MoreDescendants    bool                `json:"more_descendants,omitempty"` // some descendants were not checked

	*runDetails // nil unless the execution is a workflow run
}

func newExecutionDetails(inspection *mongostore.Inspection, now time.Time) executionDetails {
	d := executionDetails{
		executionRow: newExecutionRow(inspection.Summary), Bytes: inspection.Bytes, ProcessedEvents: inspection.Processed, LeasedUntil: inspection.LeasedUntil,
		Pending: []pendingOrDeadEntry{}, Dead: []pendingOrDeadEntry{}, State: jsonOrBase64(inspection.Data),
	}
	for _, e := range pendingEntries(inspection) {
		d.Pending = append(d.Pending, e.withPayloadJSON())
	}
	for _, e := range deadEntries(inspection) {
		d.Dead = append(d.Dead, e.withPayloadJSON())
	}
	if inspection.Stuck != nil {
		d.RunningSince = inspection.Stuck.RunningSince
	}
	d.Why = d.waitReason(now)
	return d
}

// waitReason explains why the execution is waiting. Only the first pending entry matters, because that entry
// blocks all later entries.
func (d executionDetails) waitReason(now time.Time) string {
	if !d.RunningSince.IsZero() {
		return "a handler is still running after " + formatDuration(now.Sub(d.RunningSince)) + " and may be hung"
	}
	if len(d.Pending) == 0 {
		switch {
		case len(d.Dead) > 0:
			return "no pending entries, but dead letters to requeue or discard"
		case !d.FinishedAt.IsZero():
			return "finished, with no pending entries"
		}
		return "no pending entries; waiting for an external event"
	}
	first := d.Pending[0]
	switch {
	case d.LeasedUntil.After(now):
		return "being processed by a relay, leased until " + formatTime(d.LeasedUntil)
	case first.Attempts > 0:
		return "the first pending entry is failing and blocks the rest"
	case first.Kind == "timer" && first.DueAt.After(now):
		return "waiting for a timer that fires in " + formatDuration(first.DueAt.Sub(now))
	}
	return "entries are due but unclaimed; check that a relay is running"
}

const printedTimeLayout = "2006-01-02 15:04:05Z07:00"

func formatTime(t time.Time) string { return t.UTC().Format(printedTimeLayout) }

func (d executionDetails) print(a *app) {
	a.printf("%s\n", shellQuoteID(d.ID))
	field := func(name, value string) {
		if value != "" {
			a.printf("  %-11s %s\n", name, a.fitToTerminalWidth(value, 14))
		}
	}
	field("why", d.Why)
	if d.runDetails != nil && d.Outcome == d.blockWithRemedy { // runDetails.print has it in full
		field("status", d.Status)
	} else {
		field("status", joinWords([]string{d.Status, d.Outcome}))
	}
	field("at", d.ActivePath)
	field("definition", d.Definition)
	field("parent", d.Parent)
	for _, key := range slices.Sorted(maps.Keys(d.Labels)) {
		field("label", key+"="+d.Labels[key])
	}
	if d.runDetails != nil && !d.StartedAt.IsZero() {
		field("started", formatTime(d.StartedAt)+", "+a.formatAge(d.StartedAt)+" ago")
	}
	if d.runDetails != nil && !d.CancelledAt.IsZero() {
		field("cancelled", formatTime(d.CancelledAt)+", "+a.formatAge(d.CancelledAt)+" ago")
		field("reason", d.CancelReason)
	}
	if !d.UpdatedAt.IsZero() {
		field("updated", fmt.Sprintf("%s, %s ago, version %d", formatTime(d.UpdatedAt), a.formatAge(d.UpdatedAt), d.Version))
	}
	if !d.PausedAt.IsZero() {
		field("paused", "since "+formatTime(d.PausedAt))
	}
	field("size", fmt.Sprintf("%d bytes of 16 MiB; %s", d.Bytes, pluralize(d.ProcessedEvents, "processed event ID", "processed event IDs")))
	d.printBlockedDescendants(a)
	if d.runDetails != nil {
		d.runDetails.print(a)
	}
	a.printEntries("pending entries, in delivery order", d.Pending)
	a.printEntries("dead letters", d.Dead)
	if !a.useFlow { // a run's state is the engine's internal JSON
		a.printJSONSection("state", d.State)
	}
}

func (a *app) printHeadingIfAny(rows int, heading string) {
	if rows > 0 {
		a.printf("\n%s\n", heading)
	}
}

// printEntries prints a title, followed by the first 10 entries and their payloads.
func (a *app) printEntries(title string, all []pendingOrDeadEntry) {
	a.printHeadingIfAny(len(all), title)
	const maxEntries = 10
	for _, e := range all[:min(len(all), maxEntries)] {
		e.print(a)
		if len(e.Content) > 0 {
			a.printf("    %s\n", a.fitToTerminalWidth(string(e.Content), 4))
		}
	}
	if len(all) > maxEntries {
		a.printf("... %d more; use -json to show all\n", len(all)-maxEntries)
	}
}

// printJSONSection prints a titled section with the first 40 lines of the indented JSON, or nothing if that is empty or invalid. It cuts
// long lines even for a pipe, because one string can have megabytes.
func (a *app) printJSONSection(title string, state json.RawMessage) {
	text, ok := codec.IndentJSON(state, "")
	if !ok {
		return
	}
	a.printf("\n%s\n", title)
	const (
		maxLines     = 40
		maxLineRunes = 1000
	)
	lines := 0
	for l := range strings.SplitSeq(text, "\n") {
		lines++
		if lines <= maxLines {
			a.printf("%s\n", a.fitToTerminalWidth(truncate(l, maxLineRunes), 0))
		}
	}
	if lines > maxLines {
		a.printf("... %d more lines; use -json to show all\n", lines-maxLines)
	}
}

// eventDetails is the output of `mongostore show -outbox`. Scripts depend on its JSON field names.
type eventDetails struct {
	ID         string               `json:"id"`
	Type       string               `json:"type"`
	Key        string               `json:"key,omitempty"`
	Payload    json.RawMessage      `json:"payload,omitempty"`
	Headers    map[string]any       `json:"headers,omitempty"`
	Deliveries []pendingOrDeadEntry `json:"deliveries"` // one delivery per subscribed handler
}

// showEvent prints an outbox event, given its own ID or the ID of one of its deliveries.
func (a *app) showEvent(ctx context.Context, id string) error {
	d, err := a.openOutbox(ctx)
	if err != nil {
		return err
	}
	found, err := d.Named(ctx, id)
	if err != nil {
		return err
	}
	if len(found) == 0 {
		return notFoundError("event or delivery", id, a.outboxCommand("list"))
	}
	p := newEventDetails(found)
	if a.jsonOutput {
		return a.printJSON(p)
	}
	a.printf("%s\n  type  %s\n", shellQuoteID(p.ID), a.fitToTerminalWidth(p.Type, 8))
	if p.Key != "" {
		a.printf("  key   %s\n", a.fitToTerminalWidth(p.Key, 8))
	}
	a.printEntries("deliveries", p.Deliveries)
	a.printJSONSection("payload", p.Payload)
	return nil
}

func newEventDetails(found []outbox.Delivery) eventDetails {
	e := found[0].Message
	p := eventDetails{ID: e.ID, Type: e.Type, Key: e.Key, Headers: e.Headers}
	p.Payload, _ = e.Payload.(json.RawMessage)
	for _, d := range found {
		p.Deliveries = append(p.Deliveries, entryFromDelivery(d))
	}
	return p
}
