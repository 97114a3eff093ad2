package monitor

import (
	"cmp"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/causes"
)

// causeListing is a listing of failures that can be summarized and filtered by cause. Causes have no index, so a
// page examines a window of at most maxDisplayedCount items, which begins at the page's cursor.
type causeListing[T any] struct {
	read    func(cursor string, limit int) (items []T, next string, err error)
	causeOf func(T) string
	// rowsThatFit returns how many leading rows the page can show. If it is nil, the page can show all.
	rowsThatFit func(rows []T) int
	params      []string // the page and its other filters, as alternating names and values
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
}

type causeGroup struct {
	Text, URL string
	Count     int
	Current   bool
}

// load returns one page of the items that match the query parameter "cause".
func (l causeListing[T]) load(r *pageRequest) (rows []T, summary *causeSummary, pager paginationLinks, err error) {
	after := r.query.Get("after")
	window, next, err := l.read(after, maxDisplayedCount)
	if err != nil {
		return nil, nil, pager, err
	}
	var positions []int
	pattern, _, _ := firstMatching(readingsOf(r.query.Get("cause")), func(pattern string) (bool, error) {
		rows, positions = l.filter(window, pattern)
		return len(rows) > 0, nil
	})
	if strings.TrimFunc(pattern, isSpaceOrInvisible) == "" {
		pattern = ""
		rows, positions = l.filter(window, "")
	}
	summary = l.summarize(window, pattern, after, next)
	summary.Matching = len(rows)
	shown := min(len(rows), rowsPerPage)
	if l.rowsThatFit != nil {
		shown = l.rowsThatFit(rows[:shown])
	}
	if shown < len(rows) {
		// Only the store can make the cursor of the last row. The rows come from the same read as that cursor, so
		// that the next page skips nothing if the listing has changed.
		if window, next, err = l.read(after, positions[shown-1]+1); err != nil {
			return nil, nil, pager, err
		}
		rows, _ = l.filter(window, pattern)
	}
	return rows, summary, newPaginationLinks(r, next, func(after string) string { return l.url(pattern, after) }), nil
}

func (l causeListing[T]) filter(items []T, pattern string) (matching []T, positions []int) {
	for i, item := range items {
		if pattern == "" || causes.Matches(l.causeOf(item), pattern) {
			matching, positions = append(matching, item), append(positions, i)
		}
	}
	return matching, positions
}

func (l causeListing[T]) url(pattern, after string) string {
	return pageURL("", slices.Concat(l.params, []string{"cause", escapeFilterValue(pattern), "after", after})...)
}

// maxCausePatternBytes keeps the link of a long cause within the URL limits of proxies.
const maxCausePatternBytes = 1000

func (l causeListing[T]) summarize(window []T, pattern, after, next string) *causeSummary {
	s := &causeSummary{Filter: pattern, Examined: len(window), IsLater: after != "", Unfiltered: l.url("", "")}
	if next != "" {
		s.NextWindow = l.url(pattern, next)
	}
	for i := 0; i < len(l.params); i += 2 {
		if l.params[i+1] != "" {
			s.Hidden = append(s.Hidden, namedValue{l.params[i], l.params[i+1]})
		}
	}
	counts, groupOf := map[string]int{}, map[string]string{}
	for _, item := range window {
		cause := l.causeOf(item)
		if _, known := groupOf[cause]; !known {
			groupOf[cause] = truncateBytes(causes.Group(shownLinesOf(cause)), maxCausePatternBytes)
		}
		counts[groupOf[cause]]++
	}
	for text, count := range counts {
		s.Groups = append(s.Groups, causeGroup{text, l.url(text, after), count, text == pattern})
	}
	slices.SortFunc(s.Groups, func(a, b causeGroup) int { return cmp.Or(b.Count-a.Count, strings.Compare(a.Text, b.Text)) })
	shown := min(len(s.Groups), rowsPerPreviewTable)
	for _, g := range s.Groups[shown:] {
		s.Others += g.Count
	}
	s.Groups = s.Groups[:shown]
	return s
}

// shownLinesOf drops the lines of a cause that the summary has no space for, such as most of a stack trace.
// Groups that differ only there would look alike, and grouping long texts is slow.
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
