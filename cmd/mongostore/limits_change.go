package main

import (
	"context"
	"flag"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/runs/limits"
)

// quotaFlags holds the flags of `limits set`. An empty text means that the flag is absent.
type quotaFlags struct {
	key, concurrency, rate, per string
	stop, reset                 bool
}

// quotaEdit holds the parts of a quota that the command line changes. The others are nil.
type quotaEdit struct {
	concurrency, rate *int
	per               *time.Duration
}

var limitsSetCmd = subcommand{
	name:          "limits set",
	argsSynopsis:  "NAME",
	minArgs:       1,
	maxArgs:       1,
	defineFlags:   setLimitCommand,
	changesData:   true,
	impliesFlow:   true,
	summary:       "override the total quota of a limit, or the quota of one key",
	extraArgsHint: "to select a key, use -key KEY",
	help: `  The parts of the quota that no flag names stay as they are now. An override
  outlasts deploys. A lower quota stops no run or step that has a slot.
  Example: mongostore limits set imports -key acme -concurrency 10 -yes
`,
}

func setLimitCommand(flags *flag.FlagSet) commandFunc {
	var f quotaFlags
	flags.StringVar(&f.key, "key", "", "override the quota of this `KEY` instead of the total")
	flags.StringVar(&f.concurrency, "concurrency", "", "allow `N` slots at once, or unlimited")
	flags.StringVar(&f.rate, "rate", "", "allow `N` starts in each period, or unlimited")
	flags.StringVar(&f.per, "per", "", "the period of the rate, a `TIME` such as 1m")
	flags.BoolVar(&f.stop, "stop", false, "admit nothing until -concurrency or -reset; work with a slot continues")
	flags.BoolVar(&f.reset, "reset", false, "remove the override, so that the declared quota applies")
	addVerbatimFlag(flags)
	return func(ctx context.Context, a *app, args []string) error {
		edit, err := f.parse()
		if err != nil {
			return err
		}
		set, err := a.openLimits(ctx, args[0])
		if err != nil {
			return err
		}
		switch r, err := a.readLimit(ctx, set, args[0]); {
		case err != nil:
			return err
		case r.Err != nil:
			return a.damagedLimitError(r)
		case r.Declared == nil:
			return undeclaredLimitError(r.Name)
		case f.reset:
			return a.changeQuota(ctx, set, r, f.key, nil)
		default:
			q, err := edit.applyTo(r.QuotaInEffect(f.key))
			if err == nil && !slices.ContainsFunc(r.Keys, func(k limits.KeyUse) bool { return k.Key == f.key }) {
				err = a.checkNewName("-key", f.key)
			}
			if err != nil {
				return err
			}
			return a.changeQuota(ctx, set, r, f.key, &q)
		}
	}
}

func (f quotaFlags) parse() (edit quotaEdit, err error) {
	hasValues := f.concurrency+f.rate+f.per != ""
	switch {
	case f.reset && (f.stop || hasValues):
		return edit, usageErrorf("-reset cannot be used with -concurrency, -rate, -per or -stop")
	case f.stop && f.concurrency != "":
		return edit, usageErrorf("-stop cannot be used with -concurrency")
	case !f.reset && !f.stop && !hasValues:
		return edit, usageErrorf("limits set requires -concurrency, -rate, -per, -stop or -reset")
	case limits.NameProblem(f.key) != "":
		return edit, usageErrorf("-key must be at most 256 bytes of UTF-8 without NUL")
	}
	if edit.concurrency, err = parseAllowance("concurrency", f.concurrency); err != nil {
		return edit, err
	}
	if edit.concurrency != nil && *edit.concurrency > limits.MaxHolders {
		return edit, usageErrorf("-concurrency must be at most %d, or unlimited", limits.MaxHolders)
	}
	if f.stop {
		admitsNothing := -1
		edit.concurrency = &admitsNothing
	}
	if edit.rate, err = parseAllowance("rate", f.rate); err != nil || f.per == "" {
		return edit, err
	}
	switch per, err := parseDuration(f.per); {
	case err != nil:
		return edit, usageErrorf("-per %s", err)
	case per == 0:
		return edit, usageErrorf("-per must be longer than 0; to remove the rate, use -rate unlimited")
	default:
		edit.per = &per
		return edit, nil
	}
}

// parseAllowance returns 0 for "unlimited", and nil for an empty text. It rejects "0", which means unlimited in a flow.Quota,
// but which an operator may well type to stop all work.
func parseAllowance(flagName, text string) (*int, error) {
	text = trimBlank(text)
	switch {
	case text == "":
		return nil, nil
	case strings.EqualFold(text, "unlimited"):
		return new(int), nil
	}
	n, err := strconv.Atoi(text)
	if err != nil || n < 1 {
		return nil, usageErrorf("-%s must be a whole number above 0, or unlimited; to admit nothing, use -stop", flagName)
	}
	return &n, nil
}

// applyTo returns q with the edit applied. An override replaces the whole quota, so it must start from the current one. Otherwise
// `limits set -rate 5` would also remove the limit on concurrency.
func (e quotaEdit) applyTo(q limits.Quota) (limits.Quota, error) {
	if e.concurrency != nil {
		q.Concurrency = *e.concurrency
	}
	if e.rate != nil {
		q.Rate = *e.rate
	}
	if e.per != nil {
		q.Per = *e.per
	} else if q.Rate == 0 {
		q.Per = 0
	}
	switch {
	case q.Rate > 0 && q.Per == 0:
		return q, usageErrorf("-rate requires -per, because the quota has no period yet")
	case q.Rate == 0 && q.Per > 0:
		return q, usageErrorf("-per requires -rate N, because the quota would have no rate")
	}
	return q, nil
}

// changeQuota stores an override, or removes it if override is nil.
func (a *app) changeQuota(ctx context.Context, set *limits.Set, r *limits.Report, key string, override *limits.Quota) error {
	_, wasOverridden := r.Overrides[key]
	before := r.QuotaInEffect(key)
	after := r.DeclaredQuota(key)
	c := plannedChange{singularNoun: "quota", pluralNoun: "quotas"}
	c.effectDescription = "revert to the declared value"
	if override != nil {
		after = *override
		c.effectDescription = "be overridden until -reset, also after a deploy"
	}
	c.oldQuota = newQuotaRow(before)
	c.newQuota = newQuotaRow(after)
	name := nameQuota(r.Name, key)
	switch {
	case override == nil && !wasOverridden:
		a.logf("%s has no override: %s", name, describeQuota(before))
	case override != nil && wasOverridden && before == after:
		a.logf("%s already has this override: %s", name, describeQuota(before))
	case !wasOverridden && key != "" && r.OverriddenKeyCount() >= limits.MaxOverrides:
		return usageErrorf("limit %s already has %d overrides of keys; remove one with -reset", shellQuoteID(r.Name), limits.MaxOverrides)
	default:
		a.logf("%s was: %s", name, describeQuota(before))
		a.logf("%s becomes: %s", name, describeQuota(after))
		if after.Concurrency < 0 {
			a.explainStop(r, key)
		}
		return a.applyEach(ctx, c, func(ctx context.Context) error { return set.SetQuota(ctx, r.Name, key, override, nil) })
	}
	return a.applyChange(ctx, c)
}

// explainStop prints what -stop leaves running. If -stop replaces an override, it also prints the command that restores that override,
// because -reset would return to the application's quota instead.
func (a *app) explainStop(r *limits.Report, key string) {
	a.logf("runs and steps that have a slot continue")
	old, wasOverridden := r.Overrides[key]
	if !wasOverridden || old.Concurrency < 0 {
		return
	}
	restore := "limits set -yes -concurrency " + formatAllowance(old.Concurrency) + " -rate " + formatAllowance(old.Rate)
	if old.Rate > 0 {
		restore += " -per " + old.Per.String()
	}
	if key != "" {
		restore += " -key " + shellQuoteID(key)
	}
	a.logf("-reset returns to the declared quota; to restore the previous override, run %s", a.suggest(restore, r.Name))
}

// formatAllowance is the inverse of parseAllowance.
func formatAllowance(n int) string {
	if n == 0 {
		return "unlimited"
	}
	return strconv.Itoa(n)
}

var limitsRepairCmd = subcommand{
	name:         "limits repair",
	argsSynopsis: "NAME",
	minArgs:      1,
	maxArgs:      1,
	defineFlags:  repairLimitCommand,
	changesData:  true,
	impliesFlow:  true,
	summary:      "repair a damaged limit, and restore its holders from the runs",
	help:         "  It reads every run of the queue, and is safe while the application runs.\n",
}

func repairLimitCommand(*flag.FlagSet) commandFunc {
	return func(ctx context.Context, a *app, args []string) error {
		set, err := a.openLimits(ctx, args[0])
		if err != nil {
			return err
		}
		r, err := a.readLimit(ctx, set, args[0])
		if err != nil {
			return err
		}
		if r.Err != nil {
			a.logf("%s", a.damagedLimitError(r).problem)
		}
		return a.applyChange(ctx, plannedChange{
			affectedCount: 1, singularNoun: "limit", pluralNoun: "limits",
			effectDescription: "be checked against all runs, and repaired if damaged",
			perform:           func(ctx context.Context) (int64, error) { return a.repairLimit(ctx, set, r.Name) },
		})
	}
}

// repairLimit returns 1 if it has changed the limit.
func (a *app) repairLimit(ctx context.Context, set *limits.Set, name string) (int64, error) {
	done, err := set.Repair(ctx, name)
	if err != nil {
		return 0, err
	}
	var changes []string
	if len(done.Fields) > 0 {
		changes = append(changes, "repaired "+strings.Join(done.Fields, ", "))
	}
	if done.AddedHolders > 0 {
		changes = append(changes, "added "+pluralize(done.AddedHolders, "holder", "holders"))
	}
	if changes == nil {
		a.logf("limit %s needs no repair", shellQuoteID(name))
		return 0, nil
	}
	a.logf("limit %s: %s", shellQuoteID(name), strings.Join(changes, "; "))
	if done.LostQuotas {
		a.logf("%s", undeclaredLimitError(name))
	}
	if slices.Contains(done.Fields, "data") {
		a.logf("any overrides that were unreadable are lost; check them with %s", a.suggestForLimit(name))
	}
	return 1, nil
}
