package main

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/outbox"
)

// Filters match exactly, so `list -status failed` does not find the status FAILED. The hints in this file say on stderr which filter
// matched nothing, and what the user may have meant. They never change the result. If a query for a hint fails, the hint is left out.

const maxHintSamples = 1000 // rows read to find a label, an event type or a cause

// filterExplainer is a store that can give hints about the filters of the command line.
type filterExplainer interface {
	explainFilters(ctx context.Context, foundNothing bool)
}

// explainFailure is called with the result of each subcommand. If the subcommand failed or found nothing, it points
// out the input that may be the reason. It returns err, possibly with a longer message.
func (a *app) explainFailure(ctx context.Context, err error) error {
	code := exitOK
	if err != nil {
		code = a.toExitError(err).exitCode
	}
	if a.openedStore != nil && (code == exitOK || code == exitNotFound) {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		a.openedStore.explainFilters(ctx, a.foundNothing || code == exitNotFound)
	}
	notes := a.warnings // not yet printed if the subcommand did not connect
	if a.line.suspicion != "" {
		notes = append(notes, a.line.suspicion)
	}
	note := strings.Join(notes, "; ")
	switch {
	case note == "":
	case code == exitUsage || code == exitNotFound || code == exitDryRun:
		return &exitError{code, a.toExitError(err).Error() + " (" + note + ")", ""}
	case a.foundNothing:
		a.logf("%s", note)
	}
	return err
}

// hintAmong reports that a filter's value matches nothing. It suggests the most similar of the stored values, or lists the first few if
// none is similar.
func (a *app) hintAmong(problem, value string, stored []string) {
	const maxListed = 10
	hint := didYouMean(nearestName(value, stored))
	if hint == "" && len(stored) > 0 {
		var listed []string
		for _, name := range stored[:min(len(stored), maxListed)] {
			listed = append(listed, shellQuoteID(truncate(name, 60)))
		}
		if len(stored) > maxListed {
			listed = append(listed, "...")
		}
		hint = "; in use: " + strings.Join(listed, ", ")
	}
	a.logf("%s %s%s", problem, shellQuoteID(value), hint)
}

// hintByProbing is like hintAmong for fields with too many values to list, such as IDs. If value does not exist, it tries the value without
// pasted quotes and spaces, in lower case and in upper case, and suggests the first that exists.
func (a *app) hintByProbing(problem, value string, exists func(string) (bool, error)) {
	if value == "" {
		return
	}
	stripped := admin.StripPasted(value)
	for _, variant := range uniqueIDs([]string{value, stripped, strings.ToLower(stripped), strings.ToUpper(stripped)}) {
		switch found, err := exists(variant); {
		case variant == "" || errors.Is(err, mongostore.ErrInvalid):
		case err != nil || found && variant == value:
			return
		case found:
			a.logf("%s %s%s", problem, shellQuoteID(value), didYouMean(variant))
			return
		}
	}
	a.logf("%s %s", problem, shellQuoteID(value))
}

// sample returns the first maxHintSamples items, or fewer after an error.
func sample[T any](items iter.Seq2[T, error]) (first []T) {
	for item, err := range items {
		if err != nil || len(first) == maxHintSamples {
			break
		}
		first = append(first, item)
	}
	return first
}

// explainCause suggests the spelling of a stored cause that differs from -cause in case, spaces or quotes.
func (a *app) explainCause(ctx context.Context, store backend) {
	typed := a.line.filter("cause")
	wanted := strings.Join(strings.Fields(strings.ToLower(admin.StripPasted(typed))), " ")
	if wanted == "" {
		return
	}
	near := ""
	entries := store.deadLetters(ctx, deadLetterFilter{})
	if a.line.cmd.causeSelectsStuck {
		entries = store.stuckEntries(ctx)
	}
	for _, e := range sample(entries) {
		if causes.Matches(e.Error, typed) {
			return
		}
		lower := strings.ToLower(e.Error)
		if i := strings.Index(lower, wanted); i >= 0 && len(lower) == len(e.Error) {
			near = e.Error[i : i+len(wanted)]
		} else if near == "" {
			near = nearestName(typed, []string{e.Error})
		}
	}
	if near != "" {
		a.logf("-cause is case-sensitive, and must be a part of the error%s", didYouMean(near))
	}
}

func (x *executionBackend) explainFilters(ctx context.Context, foundNothing bool) {
	a := x.app
	x.explainStatuses(ctx) // one status of a list may match nothing although others have matched
	if !foundNothing {
		return
	}
	if id := a.line.filter("definition"); id != "" && x.hasNoMatch(ctx, mongostore.ListOptions{DefinitionID: id}) {
		stored, _ := admin.NamesOf(x.Definitions(ctx, admin.MaxHintNames))
		a.hintAmong("no execution has the definition", id, stored)
	}
	a.hintByProbing("no execution has the parent", a.line.filter("parent"), func(id string) (bool, error) {
		return x.HasMatch(ctx, mongostore.ListOptions{ParentID: id})
	})
	a.hintByProbing("no ID begins with", a.line.filter("begins"), func(prefix string) (bool, error) {
		return x.HasMatch(ctx, mongostore.ListOptions{IDPrefix: prefix})
	})
	a.hintByProbing("no execution has the ID", a.line.filter("execution"), func(id string) (bool, error) {
		summary, err := x.FindSummary(ctx, id)
		return summary != nil, err
	})
	if a.line.filter("label") != "" {
		labels, _ := a.line.flags.Lookup("label").Value.(labelFlags)
		x.explainLabels(ctx, labels)
	}
	a.explainCause(ctx, x.backend())
}

func (x *executionBackend) hasNoMatch(ctx context.Context, opts mongostore.ListOptions) bool {
	found, err := x.HasMatch(ctx, opts)
	return err == nil && !found
}

func (x *executionBackend) explainStatuses(ctx context.Context) {
	var stored []string
	for _, status := range x.unlistedStatuses {
		if admin.TrimInvisible(status) == "" || !x.hasNoMatch(ctx, mongostore.ListOptions{Statuses: []string{status}}) {
			continue
		}
		if stored == nil {
			stored, _ = admin.NamesOf(x.Statuses(ctx, admin.MaxHintNames, 0))
		}
		x.app.hintAmong("no execution has the status", status, stored)
	}
}

func (x *executionBackend) explainLabels(ctx context.Context, labels labelFlags) {
	for _, key := range slices.Sorted(maps.Keys(labels)) {
		if !x.hasNoMatch(ctx, mongostore.ListOptions{Labels: map[string]string{key: labels[key]}}) {
			continue
		}
		hint := didYouMean(x.nearestLabel(ctx, key, labels[key]))
		if hint == "" && strings.Contains(labels[key], "=") {
			hint = "; repeat -label for each label"
		}
		x.app.logf("no execution has the label %s%s", shellQuoteID(key+"="+labels[key]), hint)
	}
}

// nearestLabel returns a stored label, as KEY=VALUE, that resembles the given one, or "" if it finds none.
func (x *executionBackend) nearestLabel(ctx context.Context, key, value string) string {
	valuesByKey := map[string][]string{}
	for _, s := range sample(x.All(ctx, mongostore.ListOptions{})) {
		for k, v := range s.Labels() {
			valuesByKey[k] = append(valuesByKey[k], v)
		}
	}
	key = admin.StripPasted(key)
	if valuesByKey[key] == nil {
		key = cmp.Or(nearestName(key, slices.Sorted(maps.Keys(valuesByKey))), key)
	}
	value = admin.StripPasted(value)
	for _, v := range uniqueIDs([]string{value, strings.ToLower(value), strings.ToUpper(value), cmp.Or(nearestName(value, valuesByKey[key]), value)}) {
		if found, _ := x.HasMatch(ctx, mongostore.ListOptions{Labels: map[string]string{key: v}}); found {
			return key + "=" + v
		}
	}
	return ""
}

func (d *outboxBackend) explainFilters(ctx context.Context, foundNothing bool) {
	a := d.app
	if !foundNothing {
		return
	}
	if name := a.line.filter("handler"); name != "" {
		if found, err := d.HasMatch(ctx, outbox.ListOptions{Handler: name}); err == nil && !found {
			stored, _ := d.Handlers(ctx, "", admin.MaxHintNames)
			a.hintAmong("no delivery has the handler", name, stored)
		}
	}
	a.hintByProbing("no delivery has the key", a.line.filter("key"), func(key string) (bool, error) {
		return d.HasMatch(ctx, outbox.ListOptions{Key: key})
	})
	if name := a.line.filter("type"); name != "" {
		var types []string // read from a sample of the deliveries, because the type has no index
		for _, e := range sample(d.listEntries(ctx, outbox.ListOptions{Handler: a.line.filter("handler")})) {
			types = append(types, e.Type)
		}
		if near := nearestName(name, types); near != "" && !slices.Contains(types, name) {
			a.logf("-type must match exactly%s", didYouMean(near))
		}
	}
	a.explainCause(ctx, d)
}
