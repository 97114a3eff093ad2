package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/limits"
)

// This file finds the limits of a queue, and names them in messages.

var limitsCmd = subcommand{
	name:          "limits",
	argsSynopsis:  "[NAME]",
	maxArgs:       1,
	defineFlags:   limitsCommand,
	impliesFlow:   true,
	summary:       "show the limits of a queue: quotas, slots in use and waiting runs",
	extraArgsHint: "to change a limit, use `mongostore limits set` or `mongostore limits repair`",
	help: `  Holders have a slot, and starts count against a rate. The keys are the fullest
  ones, and those with an override. With NAME, it also lists the runs that hold
  slots. It implies -flow.
  To change a limit, see "help limits set" and "help limits repair".
  Put -- before a NAME that starts with a dash, or is set or repair.
`,
}

func limitsCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, names []string) error {
		set, err := a.openLimits(ctx, names...)
		if err != nil {
			return err
		}
		if len(names) > 0 {
			return a.showLimit(ctx, set, names[0])
		}
		reports, err := set.Reports(ctx)
		if len(reports) == 0 && (err == nil || isForbiddenAndUnused(ctx, set, err)) {
			a.logf("the queue has no limits; %s", storeLimitsAdvice)
			return nil
		}
		if err != nil {
			return err
		}
		return a.printLimits(reports, nil, maxKeysOfEachLimit)
	}
}

func (a *app) showLimit(ctx context.Context, set *limits.Set, name string) error {
	r, err := a.readLimit(ctx, set, name)
	if err != nil {
		return err
	}
	var slots []limits.Slot
	if r.Holders > 0 {
		if slots, err = set.Slots(ctx, name); err != nil {
			return err
		}
	}
	err = a.printLimits([]*limits.Report{r}, slots, maxKeysOfOneLimit)
	if err == nil && len(slots) > 0 && !a.jsonOutput {
		a.noteIdleHolders(ctx, set, name)
	}
	return err
}

const storeLimitsAdvice = "an engine stores those in its Options.Limits when it runs"

// openLimits opens the limits of the selected queue. It first returns a usage error if one of names is not a valid name for a limit.
func (a *app) openLimits(ctx context.Context, names ...string) (*limits.Set, error) {
	for _, name := range names {
		if name == "" || limits.NameProblem(name) != "" {
			return nil, usageErrorf("NAME must be 1 to 256 bytes of UTF-8 without NUL")
		}
	}
	x, err := a.openExecutions(ctx)
	if err != nil {
		return nil, err
	}
	return limits.Open(x.Store)
}

// existingLimits returns the limits of a queue, given the store of its runs. It returns nil if no engine has declared any.
func existingLimits(ctx context.Context, runs *mongostore.Store) (*limits.Set, error) {
	set, err := limits.Open(runs)
	if err != nil {
		return nil, nil // the names of the collections would be too long, so the queue cannot have limits
	}
	if exists, err := set.Exists(ctx); !exists {
		return nil, err
	}
	return set, nil
}

// isForbiddenAndUnused reports whether err is a missing privilege that can be ignored, because the queue has no limits. The database role
// of such a queue need not cover the collections of limits.
func isForbiddenAndUnused(ctx context.Context, set *limits.Set, err error) bool {
	if !mongox.HasCode(err, mongox.CodeUnauthorized) {
		return false
	}
	exists, err := set.Exists(ctx)
	return err == nil && !exists
}

func (a *app) readLimit(ctx context.Context, set *limits.Set, name string) (*limits.Report, error) {
	r, err := set.Report(ctx, name)
	if !errors.Is(err, mongostore.ErrNotFound) && !isForbiddenAndUnused(ctx, set, err) {
		return r, err
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	reports, _ := set.Reports(ctx) // on error, suggest no name
	problem := "limit " + shellQuoteID(name) + " not found" + didYouMean(nearestName(name, limitNames(reports)))
	return nil, &exitError{exitNotFound, problem, "run `" + a.queueCommand("limits") + "` to list the limits; " + storeLimitsAdvice}
}

func limitNames(reports []*limits.Report) (names []string) {
	for _, r := range reports {
		names = append(names, r.Name)
	}
	return names
}

// commandForLimit is like commandFor for the name of a limit. If a limit is named "set" or "repair", it inserts "--", so that the suggested
// command is not read as `limits set` or `limits repair`.
func (a *app) commandForLimit(subcommand, name string) string {
	if slices.Contains(secondWords(a.commands, subcommand), name) {
		return a.queueCommand(subcommand) + " -- " + name
	}
	return a.commandFor(subcommand, name)
}

func (a *app) suggestForLimit(name string) string {
	return "`" + a.commandForLimit("limits", name) + "`"
}

func (a *app) damagedLimitError(r *limits.Report) *exitError {
	problem := "limit " + shellQuoteID(r.Name) + " is damaged, and admits nothing"
	if damage, ok := errors.AsType[*mongostore.DamagedError](r.Err); ok {
		problem += " (field " + damage.Field + " " + damage.Reason + ")"
	}
	return &exitError{exitProblemFound, problem, "run " + a.suggest("limits repair -yes", r.Name)}
}

func undeclaredLimitError(name string) *exitError {
	return &exitError{exitProblemFound, "limit " + shellQuoteID(name) + " has lost its declared quotas, and admits nothing",
		"run an engine that has it in Options.Limits, which stores them again within about 30 s"}
}

// nameQuota names the quota of a key, or the total quota if key is empty.
func nameQuota(limit, key string) string {
	if key == "" {
		return "the total quota of limit " + shellQuoteID(limit)
	}
	return "the quota of key " + shellQuoteID(key) + " in limit " + shellQuoteID(limit)
}

func describeQuota(q limits.Quota) string {
	var parts []string
	if q.Concurrency < 0 {
		parts = append(parts, "admits nothing")
	} else if q.Concurrency > 0 {
		parts = append(parts, fmt.Sprint("concurrency ", q.Concurrency))
	}
	if q.Rate > 0 {
		parts = append(parts, fmt.Sprintf("rate %d per %s", q.Rate, spellDuration(q.Per)))
	}
	if parts == nil {
		return "unlimited"
	}
	return strings.Join(parts, ", ")
}
