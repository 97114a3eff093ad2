package main

import (
	"context"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/runs/limits"
)

// findLimits sets x.limits if the selected queue has limits. It ignores errors, because the checks "rights" and "limits" report them later.
func (x *checkup) findLimits(ctx context.Context) {
	if !x.useFlow {
		return
	}
	if store, err := x.newExecutionBackend(ctx); err == nil {
		x.limits, _ = existingLimits(ctx, store.Store)
	}
}

// checkLimits reports the problems of the selected queue's limits, such as damage and long waits. It is left out if the queue has no limits
// and no run waits for one.
func checkLimits(ctx context.Context, x *checkup) error {
	if !x.useFlow || !x.hasExecutionsCollection() {
		return errNotApplicable
	}
	runs, err := x.newExecutionBackend(ctx)
	if err != nil {
		return err
	}
	set, err := limits.Open(runs.Store)
	if err != nil { // the names of the collections would be too long, so the queue cannot have limits
		return errNotApplicable
	}
	d, err := set.Diagnose(ctx, x.now(), 0)
	x.reportLimitFindings(d.Findings)
	for _, name := range d.Capped {
		x.noteUnchecked("only some of the many runs that wait for limit "+shellQuoteID(name)+" were checked", "run "+x.suggestForLimit(name))
	}
	switch isForbidden := mongox.HasCode(err, mongox.CodeUnauthorized); {
	case isForbidden && d.HasLimits: // report a problem; with only a note, doctor would exit with 0 although it has not checked the limits
		x.addFinding(severityBad, "cannot read the limits of this queue: "+x.toExitError(err).problem, readRoleAdvice+", or "+grantAdvice)
		return nil
	case isForbidden, err == nil && !d.HasLimits && len(d.Findings) == 0:
		// The queue has no known limits; the check "rights" reports any missing privilege.
		return errNotApplicable
	}
	return err
}

func badOrNote(isProblem bool) severity {
	if isProblem {
		return severityBad
	}
	return severityNote
}

func (x *checkup) reportLimitFindings(all []limits.Finding) {
	const maxLongWaits = 5 // a backlog may have thousands of keys
	longWaits := 0
	for _, f := range all {
		if f.Kind == limits.LongWait {
			longWaits++
			if longWaits > maxLongWaits {
				continue
			}
		}
		problem, fix := x.describeLimitFinding(f)
		x.addFinding(badOrNote(f.IsProblem), problem, fix)
	}
	if more := longWaits - maxLongWaits; more > 0 {
		x.addFinding(severityBad, pluralize(more, "more key has", "more keys have")+" waited over "+spellDuration(limits.LongWaitAfter)+
			" for a limit", "run `"+x.queueCommand("limits")+"` to see the quotas and the fullest keys")
	}
}

func (x *checkup) describeLimitFinding(f limits.Finding) (problem, fix string) {
	name := f.Report.Name
	limit := "limit " + shellQuoteID(name)
	switch f.Kind {
	case limits.Damaged:
		err := x.damagedLimitError(f.Report)
		return err.problem, err.suggestedFix
	case limits.Undeclared:
		err := undeclaredLimitError(name)
		return err.problem, err.suggestedFix
	case limits.Unstored:
		return "runs wait for " + limit + ", which no engine has stored",
			"check that some process calls Engine.Run for this queue, with this limit in Options.Limits"
	case limits.Unserved:
		return "no engine is serving " + limit + ", for which " + pluralizeTickets(f.Report.Waiting),
			"check that some process calls Engine.Run for this queue with Options.Limits and a PollEvery well below 2 minutes, " +
				"and read its log; see " + x.suggestForLimit(name)
	case limits.QuotaStopped:
		reset := "limits set -reset -yes"
		if f.Key != "" {
			reset += " -key " + shellQuoteID(f.Key)
		}
		return nameQuota(name, f.Key) + " admits nothing, and " + pluralizeTickets(f.Waiting),
			"to return to the declared quota, run " + x.suggest(reset, name)
	case limits.LongWait:
		return x.describeLongWait(f)
	case limits.IdleSlots:
		problem, fix = x.describeIdleHolders(f.Idle)
	}
	problem += " of " + limit
	if f.IsProblem {
		problem += ", and other runs cannot start until a slot is free"
	}
	return problem, fix
}

func pluralizeTickets(n int) string { return pluralize(n, "run or step waits", "runs or steps wait") }

func (x *checkup) describeLongWait(f limits.Finding) (problem, fix string) {
	subject := "runs without a key"
	if f.Key != "" {
		subject = "runs with the key " + shellQuoteID(f.Key)
	}
	problem = subject + " have waited " + x.formatAge(f.WaitingSince) + " for the limit " + shellQuoteID(f.Report.Name)
	if len(f.Idle) > 0 {
		holders, fix := x.describeIdleHolders(f.Idle)
		return problem + ", and " + holders, fix
	}
	return problem, "run " + x.suggestForLimit(f.Report.Name) +
		" to see the quotas and the runs that hold the slots, then end those runs or raise the quota"
}
