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
	Filter      filter
	Statuses    []admin.NameCount // to choose from
	Definitions []admin.NameCount // to choose from
	Rows        []executionRow
	Pager       pager
}

// executionRow is an execution in a list. Of a damaged one only the ID and Err are known.
type executionRow struct {
	mongostore.Summary
	Updated moment
	Labels  []label
	Of      filter // the listing that it stands in
}

// label is one of an execution's, with the address of a listing.
type label struct{ Name, Value, To string }

func (r *request) executionRows(items []mongostore.Summary, of filter) (rows []executionRow) {
	for _, s := range items {
		rows = append(rows, executionRow{s, r.at(s.UpdatedAt), labelsOf(s.Labels(), of.WithLabel), of})
	}
	return rows
}

// labelsOf gives labels in the order of their names.
func labelsOf(labels map[string]string, to func(name, value string) string) (all []label) {
	for _, name := range slices.Sorted(maps.Keys(labels)) {
		all = append(all, label{name, labels[name], to(name, labels[name])})
	}
	return all
}

// filter is what the executions on a page have in common.
type filter struct {
	Status, Definition, Parent, Prefix string
	Labels                             map[string]string
}

// listExecutions shows the executions that match the query, in the order of their ids.
func (m *monitor) listExecutions(r *request) (view, error) {
	f := filterOf(r.query)
	data := &executionsPage{Filter: f}
	opts := mongostore.ListOptions{
		DefinitionID: f.Definition, ParentID: f.Parent, IDPrefix: f.Prefix, Labels: f.Labels,
		Limit: many, Cursor: r.query.Get("after"),
	}
	if f.Status != "" {
		opts.Statuses = []string{f.Status}
	}
	page, err := m.executions.List(r.ctx, opts)
	if err != nil {
		return view{}, err
	}
	data.Rows = r.executionRows(page.Items, f)
	data.Pager = pagerOf(r, page.Next, func(after string) string { return f.link("after", after) })
	if data.Statuses, err = m.executions.Statuses(r.ctx, 2*few, 0); err != nil {
		return view{}, err
	}
	data.Definitions, err = m.executions.Definitions(r.ctx, 2*few)
	return view{title: "Executions", data: data}, err
}

func filterOf(query url.Values) filter {
	f := filter{
		Status: unpack(query.Get("status")), Definition: unpack(query.Get("definition")),
		Parent: unpack(query.Get("parent")), Prefix: unpack(query.Get("prefix")),
	}
	for _, label := range query["label"] {
		if name, value, _ := strings.Cut(label, "="); name != "" {
			f = f.and(unpack(name), unpack(value))
		}
	}
	return f
}

// link is the address of the listing with this filter, and with more for its query.
func (f filter) link(more ...string) string {
	query := []string{"status", pack(f.Status), "definition", pack(f.Definition), "parent", pack(f.Parent), "prefix", pack(f.Prefix)}
	for _, name := range slices.Sorted(maps.Keys(f.Labels)) {
		query = append(query, "label", pack(name)+"="+pack(f.Labels[name]))
	}
	return link("executions", append(query, more...)...)
}

// With is the address of the listing with one thing changed.
func (f filter) With(what, value string) string {
	switch what {
	case "status":
		f.Status = value
	case "definition":
		f.Definition = value
	case "parent":
		f.Parent = value
	case "prefix":
		f.Prefix = value
	}
	return f.link()
}

func (f filter) and(label, value string) filter {
	labels := map[string]string{label: value}
	for name, value := range f.Labels {
		if name != label {
			labels[name] = value
		}
	}
	f.Labels = labels
	return f
}

// WithLabel is the address of the listing of those that have this label too.
func (f filter) WithLabel(name, value string) string { return f.and(name, value).link() }

// Chosen are the labels of the filter, each with the address of the listing without it.
func (f filter) Chosen() []label {
	return labelsOf(f.Labels, func(name, _ string) string {
		without := f
		without.Labels = maps.Clone(f.Labels)
		delete(without.Labels, name)
		return without.link()
	})
}

// A form changes the line breaks in what it carries, and a label has an = between name and value. So what
// filters a listing is written with % for these, and for % itself.
var packer = strings.NewReplacer("%", "%25", "=", "%3D", "\r", "%0D", "\n", "%0A")

func pack(s string) string { return packer.Replace(s) }

var unpacker = strings.NewReplacer("%25", "%", "%3D", "=", "%0D", "\r", "%0A", "\n")

func unpack(s string) string { return unpacker.Replace(s) }
