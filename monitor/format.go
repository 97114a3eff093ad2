package monitor

import (
	"cmp"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/execstore/mongostore/internal/admin"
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
func escapeAndTruncateLine(s string) string { return escapeAndTruncate(s, maxLineRunes) }

func escapeAndTruncate(s string, maxRunes int) string {
	var b strings.Builder
	i := 0
	for n := 0; i < len(s); n++ {
		if n == maxRunes {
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

// escapeErrorText is like escapeAndTruncateLine, but does not truncate. It keeps line breaks, and replaces each tab with four spaces.
func escapeErrorText(s string) string {
	lines := strings.Split(strings.ReplaceAll(s, "\r\n", "\n"), "\n")
	for i, line := range lines {
		lines[i] = escapeAndTruncate(strings.ReplaceAll(line, "\t", "    "), -1)
	}
	return strings.Join(lines, "\n")
}

// firstLine returns the first line of an error text, escaped and truncated to fit a table cell. An ellipsis marks any omitted text.
func firstLine(s string) string {
	const maxRunes = 140
	line, rest, _ := strings.Cut(strings.TrimSpace(s), "\n")
	if rest != "" {
		line = strings.TrimSpace(line) + " …"
	}
	return escapeAndTruncate(strings.ReplaceAll(line, "\t", " "), maxRunes)
}

// joinNames lists the first few names on one line.
func joinNames(names []string) string {
	var shown []string
	for _, name := range names[:min(len(names), rowsPerOverviewTable)] {
		shown = append(shown, escapeAndTruncateLine(name))
	}
	if rest := len(names) - len(shown); rest > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(shown, ", "), rest)
	}
	return strings.Join(shown, ", ")
}

func collapseSpaces(s string) string { return strings.Join(strings.Fields(s), " ") }

// truncateBytes returns at most maxBytes leading bytes of s, without splitting a character.
func truncateBytes(s string, maxBytes int) string {
	if len(s) <= maxBytes {
		return s
	}
	for maxBytes > 0 && !utf8.RuneStart(s[maxBytes]) {
		maxBytes--
	}
	return s[:maxBytes]
}

// pluralize returns n with the words that agree with it, as in "1 run is".
func pluralize(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return groupDigits(n) + " " + many
}

// formatCount formats an integer of any type, and shows values above maxDisplayedCount as "1,000+".
func formatCount(n any) string {
	count, _ := strconv.ParseInt(fmt.Sprint(n), 10, 64)
	if count > maxDisplayedCount {
		return "1,000+"
	}
	return groupDigits(int(count))
}

// groupDigits formats a non-negative number with thousands separators. Unlike formatCount, it shows large numbers in full.
func groupDigits(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s,%03d", groupDigits(n/1000), n%1000)
}

// timeView pairs a time with the time of the request, so that templates can show "3 min ago".
type timeView struct{ requestTime, shownTime time.Time }

// IsSet reports whether the time is not zero.
func (m timeView) IsSet() bool { return !m.shownTime.IsZero() }

// InFuture reports whether the time is after the time of the request.
func (m timeView) InFuture() bool { return m.shownTime.After(m.requestTime) }

// IsOverdue reports whether work that became due at this time should have been done by now.
func (m timeView) IsOverdue() bool {
	return m.IsSet() && m.requestTime.Sub(m.shownTime) > admin.OverdueAfter
}

// Exact formats the time in UTC with milliseconds.
func (m timeView) Exact() string { return m.shownTime.UTC().Format("2006-01-02 15:04:05.000 UTC") }

// ToSecond formats the time in UTC without milliseconds.
func (m timeView) ToSecond() string { return m.shownTime.UTC().Format("2006-01-02 15:04:05 UTC") }

// ISO formats the time for the datetime attribute of an HTML time element.
func (m timeView) ISO() string { return m.shownTime.UTC().Format("2006-01-02T15:04:05.000Z") }

// Clock formats the time in UTC without its year.
func (m timeView) Clock() string { return m.shownTime.UTC().Format("Jan 2 15:04:05.000") }

// Age formats how long ago the time was, as in "3 min 5 s".
func (m timeView) Age() string { return formatDuration(max(m.requestTime.Sub(m.shownTime), 0)) }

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

// formatDuration formats d in its two largest units, such as "1 day 23 h". With one unit, that example would read "1 day", about half of
// the true value.
func formatDuration(d time.Duration) string {
	const day = 24 * time.Hour
	units := []struct {
		length    time.Duration
		one, many string
	}{{365 * day, "year", "years"}, {day, "day", "days"}, {time.Hour, "h", "h"}, {time.Minute, "min", "min"}, {time.Second, "s", "s"}}
	for i, unit := range units[:len(units)-1] {
		if d < unit.length {
			continue
		}
		text := pluralize(int(d/unit.length), unit.one, unit.many)
		next := units[i+1]
		if rest := int(d % unit.length / next.length); rest > 0 {
			text += " " + pluralize(rest, next.one, next.many)
		}
		return text
	}
	return fmt.Sprintf("%d s", d/time.Second)
}

// formatRunTime is like formatDuration, but is more precise below a minute, such as "5 ms" or "1.2 s". formatDuration would show a fast run
// as "0 s".
func formatRunTime(d time.Duration) string {
	if d < time.Minute {
		return formatElapsed(d)
	}
	return formatDuration(d)
}

// formatRunDuration formats the time from start to end, or to now if end is zero. It returns "" if start is zero.
func formatRunDuration(start, end, now time.Time) string {
	if start.IsZero() {
		return ""
	}
	return formatRunTime(cmp.Or(end, now).Sub(start))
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

// statusCSSClass returns the CSS class that sets the colour and shape of a status, or "" for an unknown status.
func statusCSSClass(status string) string {
	switch status {
	case "FAILED", "dead":
		return "bad"
	case "DONE", "completed":
		return "good"
	case "RUNNING", "WAITING", "RETRYING", "CANCELLED":
		return "is-" + strings.ToLower(status)
	}
	return ""
}
