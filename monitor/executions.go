package monitor

import (
	"maps"
	"net/url"
	"slices"
	"strings"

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
	Updated timeView
	Labels  []labelLink
	Filter  executionFilter // the listing's current filter; each filter link in this row adds a condition to it
}

type labelLink struct{ Name, Value, URL string }

func (r *pageRequest) newExecutionRows(items []mongostore.Summary, filter executionFilter) (rows []executionRow) {
	for _, s := range items {
		rows = append(rows, executionRow{s, r.newTimeView(s.UpdatedAt), labelLinks(s.Labels(), filter.WithLabel), filter})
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
	Status, Definition, Parent, Prefix string
	Labels                             map[string]string
}

func (m *monitor) loadExecutions(r *pageRequest) (loadedPage, error) {
	f := parseExecutionFilter(r.query)
	data := &executionsPage{Filter: f}
	opts := mongostore.ListOptions{
		DefinitionID: f.Definition, ParentID: f.Parent, IDPrefix: f.Prefix, Labels: f.Labels,
		Limit: rowsPerPage, Cursor: r.query.Get("after"),
	}
	if f.Status != "" {
		opts.Statuses = []string{f.Status}
	}
	page, err := m.executionStore.List(r.ctx, opts)
	if err != nil {
		return loadedPage{}, err
	}
	data.Rows = r.newExecutionRows(page.Items, f)
	data.Pager = newPaginationLinks(r, page.Next, func(after string) string { return f.listingURL("after", after) })
	if data.Statuses, err = m.executionStore.Statuses(r.ctx, 2*rowsPerPreviewTable, 0); err != nil {
		return loadedPage{}, err
	}
	data.Definitions, err = m.executionStore.Definitions(r.ctx, 2*rowsPerPreviewTable)
	return loadedPage{title: "Executions", templateData: data}, err
}

func parseExecutionFilter(query url.Values) executionFilter {
	f := executionFilter{
		Status: unescapeFilterValue(query.Get("status")), Definition: unescapeFilterValue(query.Get("definition")),
		Parent: unescapeFilterValue(query.Get("parent")), Prefix: unescapeFilterValue(query.Get("prefix")),
	}
	for _, label := range query["label"] {
		if name, value, _ := strings.Cut(label, "="); name != "" {
			f = f.copyWithLabel(unescapeFilterValue(name), unescapeFilterValue(value))
		}
	}
	return f
}

// listingURL returns the URL of the executions page with this filter. extra holds further query parameters as
// alternating names and values.
func (f executionFilter) listingURL(extra ...string) string {
	query := []string{"status", escapeFilterValue(f.Status), "definition", escapeFilterValue(f.Definition), "parent", escapeFilterValue(f.Parent), "prefix", escapeFilterValue(f.Prefix)}
	for _, name := range slices.Sorted(maps.Keys(f.Labels)) {
		query = append(query, "label", escapeFilterValue(name)+"="+escapeFilterValue(f.Labels[name]))
	}
	return pageURL("executions", append(query, extra...)...)
}

// With returns the URL of the listing with one filter parameter replaced.
func (f executionFilter) With(param, value string) string {
	switch param {
	case "status":
		f.Status = value
	case "definition":
		f.Definition = value
	case "parent":
		f.Parent = value
	case "prefix":
		f.Prefix = value
	}
	return f.listingURL()
}

func (f executionFilter) copyWithLabel(label, value string) executionFilter {
	labels := map[string]string{label: value}
	for name, value := range f.Labels {
		if name != label {
			labels[name] = value
		}
	}
	f.Labels = labels
	return f
}

// WithLabel returns the URL of the listing with one more label filter.
func (f executionFilter) WithLabel(name, value string) string {
	return f.copyWithLabel(name, value).listingURL()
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

// filterValueEscaper percent-encodes a filter value so that it survives an HTML form. It encodes line breaks
// (browsers alter them), "=" (label filters have the form name=value) and "%" itself.
var filterValueEscaper = strings.NewReplacer("%", "%25", "=", "%3D", "\r", "%0D", "\n", "%0A")

func escapeFilterValue(s string) string { return filterValueEscaper.Replace(s) }

var filterValueUnescaper = strings.NewReplacer("%25", "%", "%3D", "=", "%0D", "\r", "%0A", "\n")

func unescapeFilterValue(s string) string { return filterValueUnescaper.Replace(s) }
