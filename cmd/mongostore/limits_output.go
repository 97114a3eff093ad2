package main

import (
	"cmp"
	"slices"
	"strconv"
	"time"

	"github.com/execstore/mongostore/internal/runs/limits"
)

// The maximum number of keys that the text output shows for a limit: when it lists all limits, and when it shows only one. Keys with an
// override are always shown.
const (
	maxKeysOfEachLimit = 5
	maxKeysOfOneLimit  = 50
)

// limitRow is the -json output of the limits subcommand. Scripts depend on the JSON field names of it and its parts.
type limitRow struct {
	Name string `json:"name"`
	useRow
	Declared *declaredQuotas `json:"declared,omitempty"`
	Capped   bool            `json:"capped,omitempty"`
	PassedAt time.Time       `json:"passed_at,omitzero"`
	Damage   string          `json:"damage,omitempty"`
	Keys     []keyRow        `json:"keys"`
	MoreKeys bool            `json:"more_keys,omitempty"`
	Slots    []slotRow       `json:"slots,omitempty"` // set only by `limits NAME`
}

type slotRow struct {
	Run string `json:"run"`
	Key string `json:"key"`
}

type declaredQuotas struct {
	Total  *quotaRow `json:"total"`
	PerKey *quotaRow `json:"per_key"`
}

type keyRow struct {
	Key string `json:"key"`
	useRow
}

type useRow struct {
	Quota        *quotaRow `json:"quota,omitempty"` // nil if the limit has lost its declared quotas; zeros would wrongly mean unlimited
	Overridden   bool      `json:"overridden,omitempty"`
	Holders      int       `json:"holders"`
	Starts       int       `json:"starts"`
	Waiting      int       `json:"waiting"`
	WaitingSince time.Time `json:"waiting_since,omitzero"`
}

type quotaRow struct {
	Concurrency int     `json:"concurrency"`
	Rate        int     `json:"rate"`
	PerSeconds  float64 `json:"per_seconds"`
}

func newQuotaRow(q limits.Quota) *quotaRow { return &quotaRow{q.Concurrency, q.Rate, q.Per.Seconds()} }

func newLimitRow(r *limits.Report, slots []limits.Slot) limitRow {
	newUseRow := func(u limits.Use, isOverridden bool) useRow {
		row := useRow{Overridden: isOverridden, Holders: u.Holders, Starts: u.Starts, Waiting: u.Waiting, WaitingSince: u.WaitingSince}
		if r.Declared != nil {
			row.Quota = newQuotaRow(u.Quota)
		}
		return row
	}
	_, isOverridden := r.Overrides[""]
	row := limitRow{Name: r.Name, useRow: newUseRow(r.Use, isOverridden), Capped: r.IsCapped, PassedAt: r.PassedAt, Keys: []keyRow{}}
	row.MoreKeys = r.HasMoreKeys
	if r.Declared != nil {
		row.Declared = &declaredQuotas{newQuotaRow(r.Declared.Total), newQuotaRow(r.Declared.PerKey)}
	}
	if r.Err != nil {
		row.Damage = r.Err.Error()
	}
	for _, k := range r.Keys {
		row.Keys = append(row.Keys, keyRow{k.Key, newUseRow(k.Use, isKeyOverridden(r, k.Key))})
	}
	for _, slot := range slots {
		row.Slots = append(row.Slots, slotRow(slot))
	}
	return row
}

// isKeyOverridden reports whether the quota of a key is overridden. It is false for the empty key, because Overrides[""] holds the override
// of the total quota.
func isKeyOverridden(r *limits.Report, key string) bool {
	_, ok := r.Overrides[key]
	return ok && key != ""
}

// printLimits prints all reports, and then returns an error if a limit is damaged. slots is nil unless there is one report.
func (a *app) printLimits(reports []*limits.Report, slots []limits.Slot, maxKeys int) error {
	var damaged *exitError
	for i, r := range reports {
		if a.jsonOutput {
			if err := a.printJSON(newLimitRow(r, slots)); err != nil {
				return err
			}
		} else {
			if i > 0 {
				a.printf("\n")
			}
			a.printLimit(r)
			a.printKeys(r, maxKeys)
			a.printSlots(r, slots)
		}
		switch {
		case r.Err != nil && damaged == nil:
			damaged = a.damagedLimitError(r)
		case r.Err != nil:
			a.logf("%s", a.damagedLimitError(r))
		case r.Declared == nil:
			a.logf("%s", undeclaredLimitError(r.Name))
		}
	}
	if damaged != nil {
		return damaged
	}
	return nil
}

func (a *app) printLimit(r *limits.Report) {
	a.printf("%s\n", shellQuoteID(r.Name))
	field := func(name, value string) { a.printf("  %-9s %s\n", name, value) }
	switch _, isOverridden := r.Overrides[""]; {
	case r.Err != nil:
		field("total", "admits nothing (damaged)")
		field("waiting", a.describeWaiting(r))
		return
	case r.Declared == nil:
		field("total", "admits nothing (not declared)")
	case isOverridden:
		field("total", describeQuota(r.Quota)+" (overridden)")
		field("declared", describeQuota(r.Declared.Total))
	default:
		field("total", describeQuota(r.Quota))
	}
	if r.Declared != nil {
		field("per key", describeQuota(r.Declared.PerKey))
	}
	field("holders", strconv.Itoa(r.Holders))
	if r.Quota.Rate > 0 {
		field("starts", strconv.Itoa(r.Starts))
	}
	field("waiting", a.describeWaiting(r))
	label := "why"
	for _, reason := range explainWaiting(r) {
		field(label, reason)
		label = ""
	}
}

// explainWaiting names the exhausted quotas that keep runs or steps waiting.
func explainWaiting(r *limits.Report) (reasons []string) {
	if r.Waiting == 0 || r.Declared == nil {
		return nil
	}
	for _, k := range r.Keys {
		if state := describeExhaustion(k.Use); state != "" && k.Waiting > 0 {
			reasons = append(reasons, "the quota of key "+shellQuoteID(k.Key)+" "+state)
		}
	}
	if more := len(reasons) - maxKeysOfEachLimit; more > 0 {
		reasons = append(reasons[:maxKeysOfEachLimit], "... and "+pluralize(more, "more key", "more keys"))
	}
	if state := describeExhaustion(r.Use); state != "" {
		return append([]string{"the total quota " + state}, reasons...)
	}
	if reasons == nil {
		return []string{"no quota is stopped, full or at its rate"}
	}
	return reasons
}

// describeExhaustion says why a quota admits no more work, or returns "" if it can admit more.
func describeExhaustion(u limits.Use) string {
	isFull := u.Quota.Concurrency > 0 && u.Holders >= u.Quota.Concurrency
	isUsedUp := u.Quota.Rate > 0 && u.Starts >= u.Quota.Rate
	switch {
	case u.Quota.Concurrency < 0:
		return "is stopped"
	case isFull && isUsedUp:
		return "has no free slot and has reached its rate"
	case isFull:
		return "has no free slot"
	case isUsedUp:
		return "has reached its rate"
	}
	return ""
}

func (a *app) describeWaiting(r *limits.Report) string {
	count := strconv.Itoa(r.Waiting)
	switch {
	case r.IsCapped:
		return "more than " + count + ", the oldest for at least " + a.formatAge(r.WaitingSince) + " (all waiting counts are capped)"
	case r.Waiting > 0:
		return count + ", the oldest for " + a.formatAge(r.WaitingSince)
	}
	return "0"
}

// printKeys prints the first maxKeys keys of the report, which are the fullest, and also every key that has an override.
func (a *app) printKeys(r *limits.Report, maxKeys int) {
	if len(r.Keys) == 0 || len(r.Keys) == 1 && r.Keys[0].Key == "" && r.Keys[0].Quota == (limits.Quota{}) { // the limit is used without keys
		return
	}
	a.printf("\n")
	t := a.newTableWriter([]string{"  HOLDERS", "STARTS", "WAITING", "OLDEST", "OVERRIDE", "KEY"})
	omitted := 0
	for i, k := range r.Keys {
		override := "-"
		if isKeyOverridden(r, k.Key) {
			override = describeQuota(k.Quota)
		} else if i >= maxKeys {
			omitted++
			continue
		}
		holders := strconv.Itoa(k.Holders)
		starts := "-"
		waiting := strconv.Itoa(k.Waiting)
		if k.Quota.Rate > 0 {
			starts = strconv.Itoa(k.Starts)
		}
		t.addRow([]string{"  " + holders, starts, waiting, a.formatAge(k.WaitingSince), override, shellQuoteID(k.Key)})
	}
	_ = t.Flush() // the command ignores write errors in all text output
	if r.HasMoreKeys {
		a.printf("  ... more keys, too many to read; -json shows all that were read\n")
	} else if omitted > 0 {
		a.printf("  ... %s; use -json to show all\n", pluralize(omitted, "more key", "more keys"))
	}
}

// printSlots lists the runs that hold slots. The list is truncated, so it begins with the keys for which other runs or steps have waited
// longest.
func (a *app) printSlots(r *limits.Report, slots []limits.Slot) {
	if len(slots) == 0 {
		return
	}
	waited := map[string]time.Duration{}
	for _, k := range r.Keys {
		if k.Waiting > 0 {
			waited[k.Key] = max(a.now().Sub(k.WaitingSince), 1)
		}
	}
	slices.SortStableFunc(slots, func(a, b limits.Slot) int { return cmp.Compare(waited[b.Key], waited[a.Key]) })
	a.printf("\n")
	t := a.newTableWriter([]string{"  KEY", "RUN THAT HOLDS A SLOT"})
	for _, slot := range slots[:min(len(slots), defaultRowLimit)] {
		t.addRow([]string{"  " + shellQuoteID(slot.Key), shellQuoteID(slot.Run)})
	}
	_ = t.Flush() // the command ignores write errors in all text output
	if omitted := len(slots) - defaultRowLimit; omitted > 0 {
		a.printf("  ... %s; use -json to show all\n", pluralize(omitted, "more slot", "more slots"))
	}
}
