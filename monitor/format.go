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

// link returns the URL of a page with the given name-value pairs, omitting empty values. The URL consists
// only of a query, so it works wherever the handler is mounted.
func link(page string, pairs ...string) string {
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

// pager holds the pagination URLs of a listing. First is empty on the first page, and Next on the last.
type pager struct{ First, Next string }

// newPager builds the pagination links. urlAfter returns the URL of the page that follows a cursor.
func newPager(r *request, next string, urlAfter func(after string) string) (p pager) {
	if r.query.Get("after") != "" {
		p.First = urlAfter("")
	}
	if next != "" {
		p.Next = urlAfter(next)
	}
	return p
}

// maxNameRunes is the length at which escapeLine truncates text.
const maxNameRunes = 200

// escapeLine returns stored text as one line of at most maxNameRunes characters. Unprintable characters,
// including bidirectional overrides, are escaped as in a Go string.
func escapeLine(s string) string {
	var b strings.Builder
	for i, n := 0, 0; i < len(s); n++ {
		if n == maxNameRunes {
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

// formatCount formats an integer of any type, and shows values above maxCount as "1,000+".
func formatCount(n any) string {
	count, _ := strconv.ParseInt(fmt.Sprint(n), 10, 64)
	switch {
	case count > maxCount:
		return "1,000+"
	case count == maxCount:
		return "1,000"
	}
	return strconv.FormatInt(count, 10)
}

// timeView is a time together with the time of the request, so that templates can show it as relative.
type timeView struct{ now, at time.Time }

// IsSet reports whether the time is not zero.
func (m timeView) IsSet() bool { return !m.at.IsZero() }

// InFuture reports whether the time is after the time of the request.
func (m timeView) InFuture() bool { return m.at.After(m.now) }

// Exact formats the time in UTC with milliseconds.
func (m timeView) Exact() string { return m.at.UTC().Format("2006-01-02 15:04:05.000 UTC") }

// ISO formats the time for the datetime attribute of an HTML time element.
func (m timeView) ISO() string { return m.at.UTC().Format("2006-01-02T15:04:05.000Z") }

// Relative formats the time as, for example, "3 min ago" or "in 2 h".
func (m timeView) Relative() string {
	switch d := m.now.Sub(m.at); {
	case d.Abs() < time.Second:
		return "just now"
	case d < 0:
		return "in " + formatDuration(-d)
	default:
		return formatDuration(d) + " ago"
	}
}

// formatDuration formats d in the largest unit that fits at least twice.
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

// statusClass returns the CSS class for a status. Only statuses that mongostore itself knows have a colour.
func statusClass(status string) string {
	switch status {
	case "FAILED", "dead":
		return "bad"
	case "DONE", "completed":
		return "good"
	}
	return ""
}
