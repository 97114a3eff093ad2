package main

import (
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/flow"
)

// periodRow is a flow.Period. Scripts depend on its JSON field names.
type periodRow struct {
	Number    int       `json:"number"`
	StartedAt time.Time `json:"started_at"`
	EndedAt   time.Time `json:"ended_at"`
	EndedBy   string    `json:"ended_by"`
	Status    string    `json:"status,omitempty"`
}

// showPeriod prints one period of a run, by default the current one. If call is not empty, it prints only the key of that call.
func (x *executionBackend) showPeriod(ctx context.Context, id string, number int, call string) error {
	a := x.app
	run, err := x.engine.Describe(ctx, id)
	if err == nil && number != 0 && number != run.Period {
		if !slices.ContainsFunc(run.EndedPeriods, func(p flow.Period) bool { return p.Number == number }) {
			return &exitError{exitNotFound, a.nameItem(id) + " has not kept that period", "for its periods, see " + a.suggest("show", id)}
		}
		run, err = x.engine.DescribePeriod(ctx, id, number)
	}
	if err != nil {
		return err
	}
	d := newRunDetails(run)
	switch key := run.IdempotencyKey(call); {
	case call != "" && key == "":
		return &exitError{exitNotFound, "no key is known for " + shellQuoteID(call), "write 'step NAME', 'action NAME' or 'undo NAME'"}
	case call != "" && a.jsonOutput:
		return a.printJSON(map[string]any{"idempotency_keys": map[string]string{call: key}})
	case call != "":
		a.printf("%s\n", key)
	case a.jsonOutput:
		return a.printJSON(d)
	default:
		d.printPeriod(a, id)
	}
	return nil
}

func (d *runDetails) printPeriod(a *app, id string) {
	a.printf("%s, period %d\n", shellQuoteID(id), d.Period)
	for _, p := range d.EndedPeriods {
		if p.Number == d.Period {
			a.printf("  %s\n", p.summary())
		}
	}
	if d.MissingCheckpoints > 0 {
		a.printf("\nincomplete: %s been deleted, for example by an engine of an earlier release\n",
			pluralize(d.MissingCheckpoints, "checkpoint has", "checkpoints have"))
	}
	d.printEffects(a)
	d.printCheckpoints(a)
}

func (p periodRow) summary() string {
	return joinWords([]string{formatTime(p.StartedAt), "to", formatTime(p.EndedAt) + ",", "ended by", p.EndedBy, p.Status})
}

// printEndedPeriods says which earlier steps the run has had, and how to see them.
func (d *runDetails) printEndedPeriods(a *app) {
	const maxRows = 20
	if d.Restarts > 0 {
		a.printf("\nrestarted %s by ContinueAsNew or Rerun; the earlier steps are not shown\n", pluralize(d.Restarts, "time", "times"))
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
		a.printf("%3d  %s\n", p.Number, escapeLine(p.summary()))
	}
}
