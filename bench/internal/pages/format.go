package pages

import (
	"fmt"
	"strings"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// table lays out rows of the results in a block of a page.
type table struct {
	block    string
	columns  []column
	hasRatio bool // of the first column to the second
	lines    []line
}

type column struct{ series, heading string }

// line shows the row with the given name. The label names the unit of a rate and of seconds; other units are appended.
type line struct{ name, label string }

// format leaves a cell empty if the row lacks its series. Only the first column is required.
func (t table) format(r *results) string {
	headings := []string{""}
	var series []string
	for _, c := range t.columns {
		headings = append(headings, c.heading)
		series = append(series, c.series)
	}
	if t.hasRatio {
		headings = append(headings, "ratio")
	}
	out := markdown.NewTable(headings...)
	for _, l := range t.lines {
		found := r.find(l.name, series[0])
		values, unit := found.formatValues(series...)
		cells := []any{l.label}
		if unit != "" && unit != "s" {
			cells[0] = l.label + ", " + unit
		}
		for _, v := range values {
			cells = append(cells, v)
		}
		if t.hasRatio {
			cells = append(cells, found.formatRatio(series[1]))
		}
		out.Row(cells...)
	}
	return out.String()
}

func (r row) formatRatio(series string) string {
	if ratio, ok := r.ratios[series]; ok {
		return fmt.Sprintf("%.2f", ratio)
	}
	return ""
}

// formatValues returns the values of the series in one unit, which is "" for a rate. Times are in ms if one of them
// has four digits in µs.
func (r row) formatValues(series ...string) (values []string, unit string) {
	format := harness.FormatNumber
	switch {
	case strings.HasPrefix(r.unit, "µs"):
		unit = "µs"
		for _, s := range series {
			if r.values[s] >= 999.5 {
				format = formatMicrosAsMillis
				unit = "ms"
			}
		}
	case r.unit == "s":
		format = func(v float64) string { return fmt.Sprintf("%.2f", v) }
		unit = "s"
	case r.unit != "per second" && !strings.HasSuffix(r.unit, "/s"):
		unit = r.unit
	}
	values = make([]string, len(series))
	for i, s := range series {
		if v, ok := r.values[s]; ok {
			values[i] = format(v)
		}
	}
	return values, unit
}

func formatMicrosAsMillis(micros float64) string {
	millis := micros / 1000
	if millis >= 10 && millis < 100 {
		return fmt.Sprintf("%.1f", millis)
	}
	return harness.FormatNumber(millis)
}
