package main

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// periodRow is a flow.Period. Scripts depend on its JSON field names.
type periodRow struct {
	Number    int       `json:"number"`
	StartedAt time.Time `json:"started_at"`
	EndedAt   time.Time `json:"ended_at"`
	EndedBy   string    `json:"ended_by"`
	Status    string    `json:"status,omitempty"`
	Workflow  string    `json:"workflow"`
}

// showPeriod prints the run's flow.Period with this number, or the current period if number is 0. If call is not empty, it prints only the
// idempotency key of that call.
func (x *executionBackend) showPeriod(ctx context.Context, id string, number int, call string) (err error) {
	a := x.app
	var run *flow.Description
	if number == 0 {
		run, err = x.engine.Describe(ctx, id)
	} else {
		run, err = x.engine.DescribePeriod(ctx, id, number)
	}
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return &exitError{exitNotFound, a.nameItem(id) + " has not kept that period", "for its periods, see " + a.suggest("show", id)}
	case err != nil:
		return err
	case call != "":
		return a.printKeyOf(run, call)
	}
	d := newRunDetails(run)
	err = run.DecodeInput(&d.Input) // Input also stays empty if it needs the application's Codec
	d.MissingInput = errors.Is(err, mongostore.ErrNotFound)
	if a.jsonOutput {
		return a.printJSON(d)
	}
	d.printPeriod(a, id)
	return nil
}

// printKeyOf prints the idempotency key of a call. Each time that a failed step is resumed, it gets a new call name. Given the plain name
// of such a step, printKeyOf uses the latest of those calls. Their keys differ if the run was rewound between them.
func (a *app) printKeyOf(run *flow.Description, call string) error {
	known := newRunDetails(run).KeysByCall
	wanted := runformat.ParseCall(call)
	for name := range known {
		c := runformat.ParseCall(name)
		if wanted.Kind == runformat.StepKind && wanted.Resumes == 0 && c.Name == wanted.Name && c.Resumes > runformat.ParseCall(call).Resumes {
			call = name
		}
	}
	key := run.IdempotencyKey(call)
	if key == "" {
		return &exitError{exitNotFound, "no key is known for " + shellQuoteID(call), "write 'step NAME', 'action NAME' or 'undo NAME'"}
	}
	if !slices.Contains(slices.Collect(maps.Values(known)), key) {
		a.logf("the run has no record of %s in this period, so check the spelling; a call with this name would get this key", shellQuoteID(call))
	}
	if a.jsonOutput {
		return a.printJSON(map[string]any{"idempotency_keys": map[string]string{call: key}})
	}
	a.printf("%s\n", key)
	return nil
}

func (d *runDetails) printPeriod(a *app, id string) {
	a.printf("%s, period %d\n", shellQuoteID(id), d.Period)
	for _, p := range d.EndedPeriods {
		if p.Number == d.Period {
			a.printf("  %s\n", p.summary(d.hasMoved))
		}
	}
	if d.MissingCheckpoints > 0 {
		a.printf("\nincomplete: %s been deleted\n", pluralize(d.MissingCheckpoints, "checkpoint has", "checkpoints have"))
	}
	d.printInput(a)
	d.printEffects(a)
	d.printCheckpoints(a)
}

func (p periodRow) summary(namesWorkflow bool) string {
	text := formatTime(p.StartedAt) + " to " + formatTime(p.EndedAt) + ", ended by " + p.EndedBy
	if p.Status != "" {
		text += ", after it was " + p.Status
	}
	if namesWorkflow {
		text += ", in workflow " + p.Workflow
	}
	return escapeLine(text)
}

// printEndedPeriods notes any restarts or rewind, whose earlier steps the output omits, and lists the kept periods that -period can show.
func (d *runDetails) printEndedPeriods(a *app) {
	const maxRows = 20
	if d.Restarts > 0 {
		a.printf("\nrestarted %s by ContinueAsNew, Rerun or Redo; the earlier steps are not shown\n", pluralize(d.Restarts, "time", "times"))
	}
	if d.RewoundTo != "" {
		a.printf("\nrewound to %s at %s; the dropped steps are not shown\n", shellQuoteID(d.RewoundTo), formatTime(d.RewoundAt))
	}
	if len(d.EndedPeriods) == 0 {
		return
	}
	a.printf("\nkept periods before the current period %d; add -period NUMBER to show one\n", d.Period)
	omitted := max(len(d.EndedPeriods)-maxRows, 0)
	if omitted > 0 {
		a.printf("... %d earlier; use -json to show all\n", omitted)
	}
	for _, p := range d.EndedPeriods[omitted:] {
		a.printf("%3d  %s\n", p.Number, p.summary(d.hasMoved))
	}
}
