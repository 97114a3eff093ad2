package main

import (
	"context"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/runs/limits"
)

// noteIdleHolders prints the runs that hold slots of a limit but make no progress, because they are paused, dead-lettered or blocked.
func (a *app) noteIdleHolders(ctx context.Context, set *limits.Set, name string) {
	switch idle, err := set.IdleHolders(ctx, name); {
	case err != nil:
		a.logf("cannot check the runs that hold slots: %s", a.toExitError(err))
	case len(idle) > 0:
		problem, fix := a.describeIdleHolders(idle)
		a.logf("%s: %s", problem, fix)
	}
}

// describeIdleHolders groups the runs by why they are idle, and suggests a command for the first run of each group.
func (a *app) describeIdleHolders(idle []limits.IdleHolder) (problem, fix string) {
	idle = slices.CompactFunc(slices.Clone(idle), func(a, b limits.IdleHolder) bool { return a.Run == b.Run })
	var groups, fixes []string
	for _, cause := range []struct{ name, advice, subcommand string }{
		{"paused", "end the pause with ", "resume"},
		{"dead-lettered", "fix the cause, then run ", "resume"},
		{"blocked", "deploy a fix, or run ", "terminate"},
	} {
		var quoted []string
		for _, h := range idle {
			if h.Cause() != cause.name {
				continue
			}
			quoted = append(quoted, shellQuoteID(h.Run))
			if len(quoted) == 1 {
				fixes = append(fixes, cause.advice+a.suggest(cause.subcommand+" -yes", h.Run))
			}
		}
		if len(quoted) > 0 {
			groups = append(groups, pluralize(len(quoted), cause.name+" run", cause.name+" runs")+" ("+joinFirst(quoted)+")")
		}
	}
	if len(idle) > len(fixes) {
		fixes = append(fixes, "do likewise for the others")
	}
	if len(idle) == 1 {
		return groups[0] + " holds a slot", fixes[0]
	}
	return strings.Join(groups, " and ") + " hold slots", strings.Join(fixes, "; ")
}
