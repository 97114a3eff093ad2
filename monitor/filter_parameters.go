package monitor

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
)

// Every list takes the common query parameters. Only the repeatable ones may have several values.
var (
	commonParameters     = []string{"page", "queue", "refresh", "done", "after"}
	repeatableParameters = []string{"status", "label"}
)

// alternativeParameters lists the pairs of parameters of which a list reads only one.
var alternativeParameters = [][2]string{{"definition", "workflow"}, {"group", "cause"}}

// filterParameters returns the query parameters by which a list can be filtered. isList is false for any other page.
func (m *monitor) filterParameters(page string, query url.Values) (names []string, isList bool) {
	byPage := map[string]string{
		"executions": "status label definition parent prefix", "paused": "", "finished": "", "running": "",
		"stuck": "group cause", "dead": "id group cause", "schedules": "", "limits": "name key",
		"outbox": "handlers keys", "failing": "group cause", "deliveries": "status handler key type",
		"failed": "definition cause cause-id period from until",
	}
	if m.runs != nil {
		byPage["executions"] += " workflow period from until preview"
		byPage["stuck"] += " only definition"
	}
	if query.Get("status") == "dead" {
		byPage["deliveries"] += " group cause"
	}
	if query.Has("id") {
		byPage["failed"] = "id"
	}
	list, isList := byPage[page]
	return strings.Fields(list), isList
}

// checkFilterParameters refuses a list's query if any part of it would be ignored. Otherwise the list would show more than the operator has
// asked for, and offer to change all of it.
func (m *monitor) checkFilterParameters(page, rawQuery string) error {
	query, _ := url.ParseQuery(rawQuery) // checkQuerySyntax names a malformed parameter
	filters, isList := m.filterParameters(page, query)
	if !isList {
		return nil
	}
	if err := checkQuerySyntax(rawQuery); err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(query)) {
		switch {
		case slices.Contains(commonParameters, name):
		case len(filters) == 0:
			return refuseFilter(name, "does not apply, because this list has no filters.")
		case !slices.Contains(filters, name):
			return refuseFilter(name, "does not apply to this list, which takes: "+strings.Join(filters, ", ")+".")
		}
		if len(sortedValues(query[name])) > 1 && !slices.Contains(repeatableParameters, name) {
			return refuseFilter(name, "has several values, but takes only one.")
		}
	}
	for _, pair := range alternativeParameters {
		if query.Get(pair[0]) != "" && query.Get(pair[1]) != "" {
			return refuseFilter(pair[1], fmt.Sprintf("cannot be combined with %s.", quoteName(pair[0])))
		}
	}
	return nil
}

// checkQuerySyntax refuses a parameter that package url would skip.
func checkQuerySyntax(rawQuery string) error {
	for pair := range strings.SplitSeq(rawQuery, "&") {
		if _, err := url.ParseQuery(pair); err != nil {
			name, _, _ := strings.Cut(pair, "=")
			return refuseFilter(name, "is malformed. In a URL, write % as %25, and ; as %3B.")
		}
	}
	return nil
}

func refuseFilter(name, problem string) error {
	return &pageError{Code: http.StatusBadRequest, Title: "Filter not understood", Text: "The filter " + quoteName(name) + " " + problem}
}

// sortedValues is like sortedSet, but keeps an empty value, which would hide a later one.
func sortedValues(values []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(values)))
}
