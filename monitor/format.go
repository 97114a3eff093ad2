package monitor

import (
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

// pageURL returns the URL of a page. pairs holds query parameters as alternating names and values; empty
// values are omitted. The URL has no path, so it works wherever the handler is mounted.
func pageURL(page string, pairs ...string) string {
	query := url.Values{}
	if page != "" {
		query.Set("page", page)
	}
	for i := 0; i+1 < len(pairs); i += 2 {
		if pairs[i+1] != "" {
			query.Add(pairs[i], pairs[i+1])
		}
	}
	return "?" + query.Encode()
}

// paginationLinks holds the links to a listing's first and next page. A link that does not apply is empty.
type paginationLinks struct{ First, Next string }

// newPaginationLinks builds the pagination links. next is the next page's cursor; urlAfter turns a cursor into a URL.
func newPaginationLinks(r *pageRequest, next string, urlAfter func(after string) string) (p paginationLinks) {
	if r.query.Get("after") != "" {
		p.First = urlAfter("")
	}
	if next != "" {
		p.Next = urlAfter(next)
	}
	return p
}

const maxLineRunes = 200

// escapeAndTruncateLine returns stored text as one line of at most maxLineRunes characters. Unprintable characters,
// including bidirectional overrides, are escaped as in a Go string.
func escapeAndTruncateLine(s string) string {
	var b strings.Builder
	for i, n := 0, 0; i < len(s); n++ {
		if n == maxLineRunes {
			return b.String() + "…"
		}
		r, width := utf8.DecodeRuneInString(s[i:])
		switch {
		case r == utf8.RuneError && width == 1:
			fmt.Fprintf(&b, `\x%02x`, s[i])
		case unicode.IsPrint(r):
			b.WriteRune(r)
		default:
			b.WriteString(strings.Trim(strconv.QuoteRuneToASCII(r), "'"))
		}
		i += width
	}
	return b.String()
}

// formatCount formats an integer of any type, and shows values above maxDisplayedCount as "1,000+".
func formatCount(n any) string {
	count, _ := strconv.ParseInt(fmt.Sprint(n), 10, 64)
	switch {
	case count > maxDisplayedCount:
		return "1,000+"
	case count == maxDisplayedCount:
		return "1,000"
	}
	return strconv.FormatInt(count, 10)
}

// timeView pairs a time with the time of the request, so that templates can show "3 min ago".
type timeView struct{ requestTime, shownTime time.Time }

// IsSet reports whether the time is not zero.
func (m timeView) IsSet() bool { return !m.shownTime.IsZero() }

// InFuture reports whether the time is after the time of the request.
func (m timeView) InFuture() bool { return m.shownTime.After(m.requestTime) }

// Exact formats the time in UTC with milliseconds.
func (m timeView) Exact() string { return m.shownTime.UTC().Format("2006-01-02 15:04:05.000 UTC") }

// ISO formats the time for the datetime attribute of an HTML time element.
func (m timeView) ISO() string { return m.shownTime.UTC().Format("2006-01-02T15:04:05.000Z") }

// Relative formats the time as, for example, "3 min ago" or "in 2 h".
func (m timeView) Relative() string {
	switch d := m.requestTime.Sub(m.shownTime); {
	case d.Abs() < time.Second:
		return "just now"
	case d < 0:
		return "in " + formatDuration(-d)
	default:
		return formatDuration(d) + " ago"
	}
}

// formatDuration formats d in the largest unit that gives a number of at least 2, such as "90 min" or "2 h".
func formatDuration(d time.Duration) string {
	const day = 24 * time.Hour
	for _, unit := range []struct {
		length time.Duration
		name   string
	}{{365 * day, "years"}, {30 * day, "months"}, {day, "days"}, {time.Hour, "h"}, {time.Minute, "min"}} {
		if d >= 2*unit.length {
			return fmt.Sprintf("%d %s", d/unit.length, unit.name)
		}
	}
	return fmt.Sprintf("%d s", d/time.Second)
}

func formatBytes(bytes int) string {
	switch {
	case bytes >= 1<<20:
		return fmt.Sprintf("%.1f MiB", float64(bytes)/(1<<20))
	case bytes >= 1<<10:
		return fmt.Sprintf("%.1f KiB", float64(bytes)/(1<<10))
	}
	return fmt.Sprintf("%d bytes", bytes)
}

// statusCSSClass returns the CSS class that colours a status as success or failure, or "" for other statuses.
func statusCSSClass(status string) string {
	switch status {
	case "FAILED", "dead":
		return "bad"
	case "DONE", "completed":
		return "good"
	}
	return ""
}
