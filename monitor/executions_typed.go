package monitor

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// filterInterpreter builds an executionFilter from the query parameters. Typed or pasted text may have stray spaces or quotes, so for each
// field it uses the first variant from readingsOf that matches an execution. It collects a hint for each field that matches none.
type filterInterpreter struct {
	m      *monitor
	r      *pageRequest
	filter executionFilter
	hints  []filterHint

	typedDefinition string
}

func (m *monitor) interpretExecutionFilter(r *pageRequest) (executionFilter, []filterHint, error) {
	if countFilterValues(r.query) > maxFilterValues {
		return executionFilter{}, nil, invalidRequestError(fmt.Sprintf("A filter takes at most %d statuses and labels.", maxFilterValues))
	}
	in := &filterInterpreter{m: m, r: r, typedDefinition: r.query.Get("definition")}
	if m.runs != nil {
		period, err := parseStartPeriod(r.query)
		if err != nil {
			return in.filter, nil, err
		}
		in.filter.Period = period
		in.typedDefinition = cmp.Or(in.typedDefinition, r.query.Get("workflow"))
	}
	// Set Definition before interpretDefinition runs. Otherwise the links in the hints about statuses would lose this filter.
	in.filter.Definition = unescapeFilterValue(in.typedDefinition)
	for _, interpret := range []func() error{in.interpretIDs, in.interpretLabels, in.interpretStatuses, in.interpretDefinition} {
		if err := interpret(); err != nil {
			return in.filter, nil, err
		}
	}
	return in.filter, in.hints, nil
}

// maxFilterValues limits the number of statuses and labels in a filter, because the monitor runs queries to check each one.
const maxFilterValues = 100

func countFilterValues(query url.Values) int {
	count := len(query["label"])
	for _, list := range query["status"] {
		count += max(len(splitList(list)), 1)
	}
	return count
}

func (in *filterInterpreter) matches(f executionFilter) (bool, error) {
	found, err := in.m.executionStore.HasMatch(in.r.ctx, f.listOptions(1, ""))
	if errors.Is(err, mongostore.ErrInvalid) {
		// The store rejects this variant of the typed text, but may accept another, so count it as no match. If no variant matches, the
		// listing uses the first, and reports it if it is invalid.
		return false, nil
	}
	return found, err
}

// interpretText returns the first variant of typed (see readingsOf) that matches an execution when used as the filter parameter param. If
// none matches, it returns the first variant and false. An empty value matches without a query, because it does not filter. In a queue, so
// does any valid status of a run.
func (in *filterInterpreter) interpretText(param, typed string) (string, bool, error) {
	return firstMatching(readingsOf(typed), func(value string) (bool, error) {
		if value == "" || param == "status" && in.m.runs != nil && slices.Contains(runquery.Statuses, value) {
			return true, nil
		}
		return in.matches(executionFilter{}.copyWith(param, value))
	})
}

func (in *filterInterpreter) interpretIDs() (err error) {
	if in.filter.Parent, _, err = in.interpretText("parent", in.r.query.Get("parent")); err != nil {
		return err
	}
	var found bool
	in.filter.Prefix, found, err = in.interpretText("prefix", in.r.query.Get("prefix"))
	if !found {
		in.hint("No execution's ID starts with “%s”. IDs are case-sensitive.", in.filter.Prefix)
	}
	return err
}

func (in *filterInterpreter) hint(format, value string) *filterHint {
	in.hints = append(in.hints, filterHint{Text: fmt.Sprintf(in.inOwnTerms(format), escapeAndTruncateLine(value))})
	return &in.hints[len(in.hints)-1]
}

var runTermsReplacer = strings.NewReplacer("execution", "run", "definition", "workflow")

// inOwnTerms replaces "execution" with "run" and "definition" with "workflow" in text, if the page shows a queue.
func (in *filterInterpreter) inOwnTerms(text string) string {
	if in.m.runs == nil {
		return text
	}
	return runTermsReplacer.Replace(text)
}

func (in *filterInterpreter) interpretDefinition() (err error) {
	typed := in.typedDefinition
	var found bool
	if in.filter.Definition, found, err = in.interpretText("definition", typed); found || err != nil {
		return err
	}
	known, err := admin.NamesOf(in.m.executionStore.Definitions(in.r.ctx, admin.MaxHintNames))
	hint := in.hint("No execution has the definition “%s”.", in.filter.Definition)
	if name := findIgnoringCase(known, typed); name != "" {
		hint.Suggestion = name
		hint.URL = in.filter.With("definition", name)
	} else if strings.Contains(typed, ",") {
		hint.Text += in.inOwnTerms(" The filter takes one definition.")
	}
	return err
}

func (in *filterInterpreter) interpretStatuses() error {
	var statuses, unknown []string
	for _, list := range in.r.query["status"] {
		status, found, err := in.interpretText("status", list)
		if err != nil {
			return err
		}
		if found {
			statuses = append(statuses, status)
			continue
		}
		for _, typed := range splitList(list) {
			if status, found, err = in.interpretText("status", typed); err != nil {
				return err
			}
			statuses = append(statuses, status)
			if !found {
				unknown = append(unknown, status)
			}
		}
	}
	in.filter.Statuses = sortedSet(statuses)
	if len(unknown) == 0 {
		return nil
	}
	known, err := admin.NamesOf(in.m.executionStore.Statuses(in.r.ctx, admin.MaxHintNames, 0))
	if in.m.runs != nil {
		known = runquery.Statuses
	}
	for _, status := range unknown {
		hint := in.hint("No execution has the status “%s”.", status)
		if name := findIgnoringCase(known, status); name != "" {
			corrected := in.filter
			corrected.Statuses = sortedSet(append(slices.DeleteFunc(slices.Clone(statuses), func(s string) bool { return s == status }), name))
			hint.Suggestion = name
			hint.URL = corrected.listingURL()
		}
	}
	return err
}

// maxListItems limits the number of items into which splitList splits a text, because the monitor runs queries to check each item. Any
// further text stays in the last item.
const maxListItems = 20

// splitList splits a list at its commas, or at its spaces if it has no comma.
func splitList(list string) []string {
	list = tidy(list)
	if !strings.Contains(list, ",") {
		list = strings.Join(strings.Fields(list), ",")
	}
	items := strings.SplitN(list, ",", maxListItems)
	for i := range items {
		items[i] = admin.TrimInvisible(items[i])
	}
	return slices.DeleteFunc(items, func(item string) bool { return item == "" })
}

func (in *filterInterpreter) interpretLabels() error {
	in.filter.Labels = map[string]string{}
	for _, typed := range in.r.query["label"] {
		if admin.TrimInvisible(typed) == "" {
			continue
		}
		labels, found, err := firstMatching(readingsOfLabels(typed), func(labels map[string]string) (bool, error) {
			return in.matches(executionFilter{Labels: labels})
		})
		switch name, _, hasValue := strings.Cut(typed, "="); {
		case err != nil:
			return err
		case found:
		case name == "" || !hasValue:
			in.hint("“%s” is not a label. A label has the form name=value.", typed)
		case repeatsLabelName(typed):
			in.hint("“%s” names a label twice. The filter takes one value for each label.", typed)
		default:
			in.hint("No execution has the label “%s”. Labels are case-sensitive.", unescapeFilterValue(typed))
		}
		maps.Copy(in.filter.Labels, labels)
	}
	delete(in.filter.Labels, "")
	return nil
}

// readingsOfLabels returns the sets of labels that typed may stand for, as readingsOf does for a single value. typed is "name=value", or a
// list of such labels.
func readingsOfLabels(typed string) (readings []map[string]string) {
	add := func(clean func(string) string, labels ...string) {
		reading := map[string]string{}
		for _, label := range labels {
			name, value, _ := strings.Cut(label, "=")
			reading[clean(name)] = clean(value)
		}
		if len(reading) > 0 && !slices.ContainsFunc(readings, func(other map[string]string) bool { return maps.Equal(other, reading) }) {
			readings = append(readings, reading)
		}
	}
	add(unescapeFilterValue, typed)
	add(func(s string) string { return s }, typed)
	add(tidy, typed)
	add(tidy, tidy(typed))
	if !repeatsLabelName(typed) {
		add(tidy, splitList(typed)...)
	}
	return readings
}

// repeatsLabelName reports whether a typed list of labels has two values for one name.
func repeatsLabelName(typed string) bool {
	values := map[string]string{}
	for _, label := range splitList(typed) {
		name, value, _ := strings.Cut(label, "=")
		if earlier, seen := values[tidy(name)]; seen && earlier != tidy(value) {
			return true
		}
		values[tidy(name)] = tidy(value)
	}
	return false
}

// findPageOfPastedID handles an entry ID or a delivery ID that was typed into the search box for execution IDs. It returns the URL of the
// entry's execution or of the delivery, or "" if there is none.
func (m *monitor) findPageOfPastedID(r *pageRequest, typed string) (string, error) {
	if typed == "" {
		return "", nil
	}
	hasOutbox := m.requireOutboxStoreReady(r.ctx) == nil
	for _, text := range readingsOf(typed) {
		if hasOutbox && strings.Contains(text, ":") { // try the outbox first, because a delivery ID can look like an entry ID
			// Ignore an error of the outbox, so that it cannot break a search for executions.
			if d, _ := m.outboxStore.Delivery(r.ctx, text); d != nil {
				return pageURL("delivery", "id", text), nil
			}
		}
		if id := admin.ExecutionIDOfEntryID(text); id != "" {
			summary, err := m.executionStore.FindSummary(r.ctx, id)
			if summary != nil || err != nil {
				return pageURL("execution", "id", id), err
			}
		}
	}
	return "", nil
}
