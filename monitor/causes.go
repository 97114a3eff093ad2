package monitor

import (
	"cmp"
	"net/url"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/base/causes"
)

// causeListing is a listing of failures that can be summarized and filtered by cause, which is usually the error text. Causes have no
// index, so a page reads up to maxDisplayedCount items from its cursor, and groups and filters them in memory. Those items are the page's
// window.
type causeListing[T any] struct {
	read    func(cursor string, limit int) (items []T, next string, err error)
	causeOf func(T) string
	// differenceOf returns the mismatch with the deployed code that blocks a run, if any. It is nil if the items are not runs.
	differenceOf func(T) causes.Difference
	// isListed applies the listing's other filters. If it is nil, all items are listed.
	isListed func(T) bool
	// rowsThatFit returns how many leading rows the page can show. If it is nil, the page can show all.
	rowsThatFit func(rows []T) int
	params      []string // the query parameters of the page and its other filters, as alternating names and values

	groups map[string]string // caches groupOf
}

// causeSummary is the template data for the causes in a window, and for the form that filters by cause.
type causeSummary struct {
	Groups     []causeGroup // most frequent first
	Others     int          // the number of items whose causes are not in Groups
	Filter     string
	Matching   int
	Examined   int
	IsLater    bool   // the window does not begin at the first item
	NextWindow string // URL; empty if the window includes the last item
	Unfiltered string // URL
	Hidden     []namedValue
	MayAccept  bool
}

type causeGroup struct {
	Text, URL string
	Remedy    string // how to unblock the group's first run; empty unless the group is a causes.Difference
	ToAccept  string // the group, if an operator can accept the differences of any of its runs
	Count     int
	Current   bool
}

// causeFilter selects failures by cause. The zero value selects all.
type causeFilter struct {
	text    string
	isGroup bool // if true, an item's groupOf must equal text; if false, text may be any part of its cause
}

// load returns one page of the items that match the query parameter "group" or "cause".
func (l causeListing[T]) load(r *pageRequest) (rows []T, summary *causeSummary, pager paginationLinks, err error) {
	after := r.query.Get("after")
	window, next, err := l.read(after, maxDisplayedCount)
	if err != nil {
		return nil, nil, pager, err
	}
	l.groups = map[string]string{}
	filter := parseCauseFilter(r.query)
	rows, positions := l.filter(window, filter)
	summary = l.summarize(window, filter, after, next)
	summary.Matching = len(rows)
	summary.MayAccept = r.level >= Administer
	shown := min(len(rows), rowsPerPage)
	if l.rowsThatFit != nil {
		shown = l.rowsThatFit(rows[:shown])
	}
	if shown < len(rows) {
		// The next page must begin after the last row shown, but only the store can make a cursor for that position. So read again, up to that
		// row. Take the rows from this second read too. Otherwise, if the listing had changed between the reads, the next page could skip an
		// item.
		if window, next, err = l.read(after, positions[shown-1]+1); err != nil {
			return nil, nil, pager, err
		}
		rows, _ = l.filter(window, filter)
	}
	return rows, summary, newPaginationLinks(r, next, func(after string) string { return l.url(filter, after) }), nil
}

func parseCauseFilter(query url.Values) causeFilter {
	if group := query.Get("group"); group != "" {
		return causeFilter{unescapeFilterValue(group), true}
	}
	return causeFilter{text: unescapeFilterValue(query.Get("cause"))}
}

func (l causeListing[T]) filter(items []T, f causeFilter) (matching []T, positions []int) {
	for i, item := range items {
		if l.isListed != nil && !l.isListed(item) {
			continue
		}
		if f.isGroup && l.groupOf(item) == f.text || !f.isGroup && l.matches(item, f.text) {
			matching = append(matching, item)
			positions = append(positions, i)
		}
	}
	return matching, positions
}

func (l causeListing[T]) matches(item T, text string) bool {
	d := l.difference(item)
	return causes.Matches(l.causeOf(item), text) || strings.Contains(d.Text, text) || strings.Contains(d.Group, text)
}

func (l causeListing[T]) difference(item T) causes.Difference {
	if l.differenceOf == nil {
		return causes.Difference{}
	}
	return l.differenceOf(item)
}

func (l causeListing[T]) url(f causeFilter, after string) string {
	param := "cause"
	if f.isGroup {
		param = "group"
	}
	return pageURL("", slices.Concat(l.params, []string{param, escapeFilterValue(f.text), "after", after})...)
}

// maxCausePatternBytes limits the text of a group. That text is part of the group's link, and a proxy may reject a very long URL.
const maxCausePatternBytes = 1000

func (l causeListing[T]) groupOf(item T) string {
	if d := l.difference(item); d.Group != "" {
		return truncateBytes(d.Group, maxCausePatternBytes)
	}
	cause := l.causeOf(item)
	if _, known := l.groups[cause]; !known {
		l.groups[cause] = truncateBytes(causes.Group(shownLinesOf(cause)), maxCausePatternBytes)
	}
	return l.groups[cause]
}

func (l causeListing[T]) summarize(window []T, filter causeFilter, after, next string) *causeSummary {
	window, _ = l.filter(window, causeFilter{})
	s := &causeSummary{Filter: filter.text, Examined: len(window), IsLater: after != "", Unfiltered: l.url(causeFilter{}, "")}
	if next != "" {
		s.NextWindow = l.url(filter, next)
	}
	for i := 0; i < len(l.params); i += 2 {
		if l.params[i+1] != "" {
			s.Hidden = append(s.Hidden, namedValue{l.params[i], l.params[i+1]})
		}
	}
	s.Groups = l.countGroups(window, filter, after)
	shown := min(len(s.Groups), rowsPerPreviewTable)
	for _, g := range s.Groups[shown:] {
		s.Others += g.Count
	}
	s.Groups = s.Groups[:shown]
	return s
}

// countGroups returns all groups of the items, most frequent first.
func (l causeListing[T]) countGroups(items []T, filter causeFilter, after string) (groups []causeGroup) {
	members := map[string][]T{}
	for _, item := range items {
		text := l.groupOf(item)
		members[text] = append(members[text], item)
	}
	for text, items := range members {
		group := causeFilter{text, true}
		d := l.difference(items[0])
		if d.Text != "" && !slices.ContainsFunc(items, func(item T) bool { return l.difference(item).Text != d.Text }) {
			text = truncateBytes(d.Text, maxCausePatternBytes) // the masked parts are the same in all runs, and help to find the fix
		}
		g := causeGroup{Text: text, URL: l.url(group, after), Remedy: strings.Join(d.Advice(), "\n"), Count: len(items), Current: group == filter}
		if slices.ContainsFunc(items, func(item T) bool { return l.difference(item).IsAcceptable }) {
			g.ToAccept = group.text
		}
		groups = append(groups, g)
	}
	slices.SortFunc(groups, func(a, b causeGroup) int { return cmp.Or(b.Count-a.Count, strings.Compare(a.Text, b.Text)) })
	return groups
}

// shownLinesOf returns the leading lines of a cause, as far as the summary can show them. That drops most of a stack trace. Grouping by the
// whole text would be slow, and two errors that differ only in the hidden lines would form two groups that look identical.
func shownLinesOf(cause string) string {
	shown := min(len(cause), maxLineRunes)
	rest, _, _ := strings.Cut(cause[shown:], "\n")
	return cause[:shown+len(rest)]
}

// The causes of failures that have no error text.
const (
	causeHung    = "the handler has not returned"
	causeCrashed = "the process crashed"
	causeUnknown = "no cause was stored"
)
