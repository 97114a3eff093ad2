package monitor

import (
	"maps"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

type executionsPage struct {
	Filter      executionFilter
	Statuses    []admin.NameCount // choices for the status filter
	Definitions []admin.NameCount // suggestions for the definition filter
	Rows        []executionRow
	Pager       paginationLinks
}

// executionRow is an execution in a listing. If its document cannot be decoded, only ID and Err are set.
type executionRow struct {
	mongostore.Summary
	Updated, Paused, Finished timeView
	Labels                    []labelLink
	Filter                    executionFilter // the listing's current filter; each filter link in this row adds a condition to it
	Path                      activePath
}

type labelLink struct{ Name, Value, URL string }

func (r *pageRequest) newExecutionRows(items []mongostore.Summary, filter executionFilter) (rows []executionRow) {
	for _, s := range items {
		rows = append(rows, executionRow{
			s, r.newTimeView(s.UpdatedAt), r.newTimeView(s.PausedAt), r.newTimeView(s.FinishedAt),
			labelLinks(s.Labels(), filter.WithLabel), filter, r.newActivePath(s.ActivePath),
		})
	}
	return rows
}

func labelLinks(labels map[string]string, urlFor func(name, value string) string) (all []labelLink) {
	for _, name := range slices.Sorted(maps.Keys(labels)) {
		all = append(all, labelLink{name, labels[name], urlFor(name, labels[name])})
	}
	return all
}

type executionFilter struct {
	Statuses                   []string // sorted
	Definition, Parent, Prefix string
	Labels                     map[string]string
	Period                     startPeriod // only for runs
}

func (f executionFilter) listOptions(limit int, cursor string) mongostore.ListOptions {
	return mongostore.ListOptions{
		Statuses: f.Statuses, DefinitionID: f.Definition, ParentID: f.Parent, IDPrefix: f.Prefix, Labels: f.Labels, Limit: limit, Cursor: cursor,
	}
}

func (m *monitor) loadExecutions(r *pageRequest) (loadedPage, error) {
	if m.runs != nil && r.query.Has("preview") {
		return m.loadBulkPreview(r)
	}
	f, err := m.parseExecutionFilter(r.query)
	if err != nil {
		return loadedPage{}, err
	}
	if target, err := m.resolveSearchedPrefix(r, &f); target != "" || err != nil {
		return loadedPage{redirectURL: target}, err
	}
	if m.runs != nil {
		return m.loadRunList(r, f)
	}
	page, err := m.executionStore.List(r.ctx, f.listOptions(rowsPerPage, r.query.Get("after")))
	if err != nil {
		return loadedPage{}, err
	}
	data := &executionsPage{Filter: f, Rows: r.newExecutionRows(page.Items, f)}
	data.Pager = newPaginationLinks(r, page.Next, func(after string) string { return f.listingURL("after", after) })
	if data.Statuses, err = m.executionStore.Statuses(r.ctx, 2*rowsPerPreviewTable, 0); err != nil {
		return loadedPage{}, err
	}
	data.Definitions, err = m.executionStore.Definitions(r.ctx, 2*rowsPerPreviewTable)
	return loadedPage{title: "Executions", templateData: data}, err
}

// sortedSet returns values in sorted order, without duplicates and empty strings. It returns nil if nothing is left.
func sortedSet(values []string) []string {
	values = slices.DeleteFunc(slices.Clone(values), func(v string) bool { return v == "" })
	return slices.Compact(slices.Sorted(slices.Values(values)))
}

// listingURL returns the URL of the executions page with this filter. extra holds further query parameters as
// alternating names and values.
func (f executionFilter) listingURL(extra ...string) string {
	query := []string{"definition", escapeFilterValue(f.Definition), "parent", escapeFilterValue(f.Parent), "prefix", escapeFilterValue(f.Prefix)}
	query = append(query, "period", f.Period.Preset, "from", f.Period.FromField(), "until", f.Period.UntilField())
	for _, status := range f.Statuses {
		query = append(query, "status", escapeListItem(status))
	}
	for _, name := range slices.Sorted(maps.Keys(f.Labels)) {
		query = append(query, "label", escapeListItem(name)+"="+escapeListItem(f.Labels[name]))
	}
	return pageURL("executions", append(query, extra...)...)
}

// With returns the URL of the listing with one filter parameter replaced.
func (f executionFilter) With(param, value string) string {
	return f.copyWith(param, value).listingURL()
}

// HasStatus reports whether the filter names the status.
func (f executionFilter) HasStatus(status string) bool { return slices.Contains(f.Statuses, status) }

func (f executionFilter) copyWith(param, value string) executionFilter {
	switch param {
	case "status":
		f.Statuses = sortedSet([]string{value})
	case "definition":
		f.Definition = value
	case "parent":
		f.Parent = value
	case "prefix":
		f.Prefix = value
	}
	return f
}

// WithLabel returns the URL of the listing with one more label filter.
func (f executionFilter) WithLabel(name, value string) string {
	f.Labels = maps.Collect(maps.All(f.Labels)) // copy the map; maps.Clone would return nil for a nil map
	f.Labels[name] = value
	return f.listingURL()
}

// ActiveLabels returns the filter's labels, each with a link that removes the label from the filter.
func (f executionFilter) ActiveLabels() []labelLink {
	return labelLinks(f.Labels, func(name, _ string) string {
		without := f
		without.Labels = maps.Clone(f.Labels)
		delete(without.Labels, name)
		return without.listingURL()
	})
}
