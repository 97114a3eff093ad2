package main

import (
	"bytes"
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
)

func show(*flag.FlagSet) action {
	return func(ctx context.Context, a *app, args []string) error {
		if a.outbox {
			return a.showEvent(ctx, args[0])
		}
		x, err := a.openExecutions(ctx)
		if err != nil {
			return err
		}
		in, err := x.inspect(ctx, args[0])
		if errors.Is(err, mongostore.ErrNotFound) {
			return missing("execution", args[0], "list")
		}
		if err != nil {
			return err
		}
		d := detailsOf(in, a.now())
		if a.json {
			err = a.printJSON(d)
		} else {
			d.print(a)
		}
		if err == nil && in.Summary.Err != nil {
			return in.Summary.Err
		}
		return err
	}
}

// inspect finds an execution by its id, or by that of one of its entries, as stuck and dead list them.
func (x *executions) inspect(ctx context.Context, id string) (*mongostore.Inspection, error) {
	in, err := x.Inspect(ctx, id)
	if owner := ownerOf(id); owner != "" && errors.Is(err, mongostore.ErrNotFound) {
		return x.Inspect(ctx, owner)
	}
	return in, err
}

// details are all that is known of an execution. The names of its fields are for scripts, and stay as
// they are.
type details struct {
	execution
	Why          string          `json:"why"` // it waits
	Bytes        int             `json:"bytes"`
	Handled      int             `json:"handled_events"` // that it remembers
	LeasedUntil  time.Time       `json:"leased_until,omitzero"`
	RunningSince time.Time       `json:"running_since,omitzero"`
	Owes         []entry         `json:"owes"`
	Dead         []entry         `json:"dead"`
	State        json.RawMessage `json:"state"`
}

func detailsOf(in *mongostore.Inspection, now time.Time) details {
	d := details{
		execution: executionOf(in.Summary), Bytes: in.Bytes, Handled: in.Processed, LeasedUntil: in.LeasedUntil,
		Owes: []entry{}, Dead: []entry{}, State: jsonOr(in.Data),
	}
	for _, e := range owedBy(in) {
		d.Owes = append(d.Owes, e.withContent())
	}
	for _, l := range in.Dead {
		d.Dead = append(d.Dead, entryOfLetter(l).withContent())
	}
	if in.Stuck != nil {
		d.RunningSince = in.Stuck.RunningSince
	}
	d.Why = d.why(now)
	return d
}

// why says what an execution waits for. The first entry that it owes holds back all others.
func (d details) why(now time.Time) string {
	if !d.RunningSince.IsZero() {
		return "a handler is still running after " + age(now.Sub(d.RunningSince)) + ", and may hang"
	}
	if len(d.Owes) == 0 {
		switch {
		case len(d.Dead) > 0:
			return "it owes nothing any more, because entries were given up: see below, and requeue them"
		case !d.FinishedAt.IsZero():
			return "it is finished, and owes nothing"
		}
		return "it owes nothing, and waits for an event from outside"
	}
	first := d.Owes[0]
	switch {
	case d.LeasedUntil.After(now):
		return "a relay works on it, and holds it until " + stamp(d.LeasedUntil)
	case first.Attempts > 0:
		return "its first entry fails, and holds back all others"
	case first.Kind == "timer" && first.DueAt.After(now):
		return "it waits for a timer, in " + age(first.DueAt.Sub(now))
	}
	return "what it owes is due, and no relay has taken it: does one run?"
}

// stamp is a time for people.
func stamp(t time.Time) string { return t.UTC().Format("2006-01-02 15:04:05Z") }

func (d details) print(a *app) {
	a.printf("%s\n", word(d.ID))
	field := func(name, value string) {
		if value != "" {
			a.printf("  %-11s %s\n", name, a.fit(value, 14))
		}
	}
	field("why", d.Why)
	field("status", join([]string{d.Status, d.Outcome}))
	field("at", d.ActivePath)
	field("definition", d.Definition)
	field("parent", d.Parent)
	for _, key := range slices.Sorted(maps.Keys(d.Labels)) {
		field("label", key+"="+d.Labels[key])
	}
	if !d.UpdatedAt.IsZero() {
		field("updated", fmt.Sprintf("%s, %s ago, version %d", stamp(d.UpdatedAt), a.ago(d.UpdatedAt), d.Version))
	}
	field("size", fmt.Sprintf("%d bytes of 16 MiB, with the ids of %s", d.Bytes, number(d.Handled, "handled event", "handled events")))
	a.printEntries("owes, in the order of delivery", d.Owes)
	a.printEntries("gave up", d.Dead)
	a.printState("state", d.State)
}

// printEntries writes the first entries, each with its content.
func (a *app) printEntries(title string, all []entry) {
	if len(all) == 0 {
		return
	}
	a.printf("\n%s\n", title)
	const most = 10
	for _, e := range all[:min(len(all), most)] {
		e.print(a)
		if len(e.Content) > 0 {
			a.printf("    %s\n", a.fit(string(e.Content), 4))
		}
	}
	if len(all) > most {
		a.printf("and %d more, which -json shows\n", len(all)-most)
	}
}

// printState writes the first lines of JSON text.
func (a *app) printState(title string, state json.RawMessage) {
	if len(state) == 0 {
		return
	}
	var text bytes.Buffer
	if json.Indent(&text, state, "", "  ") != nil {
		return
	}
	a.printf("\n%s\n", title)
	const most = 40
	lines := 0
	for l := range strings.SplitSeq(text.String(), "\n") {
		if lines++; lines <= most {
			a.printf("%s\n", a.fit(l, 0))
		}
	}
	if lines > most {
		a.printf("and %d lines more, which -json shows\n", lines-most)
	}
}
