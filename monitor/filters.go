package monitor

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
)

// maxFilterValues limits the number of statuses and labels in a filter, and with it the cost of a listing.
const maxFilterValues = 100

// parseExecutionFilter reads a filter from the query parameters. It takes each value as typed, and rejects a malformed one instead of
// dropping it, because a bulk action would otherwise change more runs than the operator has named.
func (m *monitor) parseExecutionFilter(query url.Values) (f executionFilter, err error) {
	f.Definition = unescapeFilterValue(query.Get("definition"))
	f.Parent = unescapeFilterValue(query.Get("parent"))
	f.Prefix = unescapeFilterValue(query.Get("prefix"))
	f.Statuses, err = parseStatuses(query)
	if err != nil {
		return f, err
	}
	f.Labels, err = parseLabels(query)
	if err != nil {
		return f, err
	}
	if len(f.Statuses)+len(f.Labels) > maxFilterValues {
		return f, invalidRequestError(fmt.Sprintf("A filter takes at most %d statuses and labels.", maxFilterValues))
	}
	if m.runs != nil {
		f.Definition = cmp.Or(f.Definition, unescapeFilterValue(query.Get("workflow")))
		f.Period, err = parseStartPeriod(query)
	}
	return f, err
}

// parseStatuses returns the sorted statuses in the lists of the parameter "status".
func parseStatuses(query url.Values) ([]string, error) {
	var statuses []string
	for _, list := range query["status"] {
		for _, status := range splitList(list) {
			statuses = append(statuses, unescapeListItem(status))
		}
	}
	if slices.Contains(statuses, "") {
		return nil, invalidRequestError("A list of statuses has an empty item. Remove the extra comma.")
	}
	return sortedSet(statuses), nil
}

// parseLabels returns the labels in the lists of the parameter "label". A later list replaces an earlier one's value for the same name,
// because the form submits the active labels before the typed ones.
func parseLabels(query url.Values) (map[string]string, error) {
	all := map[string]string{}
	for _, list := range query["label"] {
		labels := map[string]string{}
		for _, label := range splitList(list) {
			name, value, hasValue := strings.Cut(label, "=")
			if name == "" || !hasValue {
				const text = "“%s” is not a label. A label has the form name=value. Write a comma within it as %%2C."
				return nil, invalidRequestError(fmt.Sprintf(text, escapeAndTruncateLine(label)))
			}
			name = unescapeListItem(name)
			value = unescapeListItem(value)
			if earlier, seen := labels[name]; seen && earlier != value {
				const text = "The label “%s” has two values. The filter takes one value for each label."
				return nil, invalidRequestError(fmt.Sprintf(text, escapeAndTruncateLine(name)))
			}
			labels[name] = value
		}
		maps.Copy(all, labels)
	}
	return all, nil
}

// splitList returns the items of a list, or none for a form field that was left empty.
func splitList(list string) []string {
	if list == "" {
		return nil
	}
	return admin.SplitList(list)
}
