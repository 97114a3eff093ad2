package main

import (
	"fmt"
	"slices"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// print shows the tables that have results.
func (r *NoopResults) print(tables ...table) {
	for _, t := range tables {
		if text := r.markdown(t); text != notMeasured {
			fmt.Printf("\n%s\n\n%s", t.title, text)
		}
	}
	fmt.Print("\n", r.describe())
}

const notMeasured = "Not measured.\n"

func (r *NoopResults) markdown(t table) string {
	if t.title == baseTitle && r.Base == "" { // the table would only repeat values of the other tables
		return notMeasured
	}
	return t.markdown(r.Rows)
}

// markdown omits the lines and columns that have no values.
func (t table) markdown(results []Result) string {
	headings := []string{""}
	for _, c := range t.columns {
		headings = append(headings, c.heading)
	}
	headings = append(headings, t.columns[0].heading+" ÷ "+t.columns[1].heading, "target")
	var lines [][]string
	for _, l := range t.lines {
		if i := slices.IndexFunc(results, func(r Result) bool { return r.Name == l.result }); i >= 0 {
			lines = append(lines, t.formatCells(l, results[i]))
		}
	}
	if len(lines) == 0 {
		return notMeasured
	}
	return formatTable(headings, lines)
}

func (t table) formatCells(l line, r Result) []string {
	cells := []string{l.label}
	for _, c := range t.columns {
		text := ""
		if v, ok := r.Medians[c.peer]; ok {
			text = harness.FormatNumber(v)
		}
		cells = append(cells, text)
	}
	ratio := r.Ratios[t.columns[1].peer]
	if r.Unit == commandsUnit || r.Unit == timesNormalUnit {
		return append(cells, ratio.format(2), l.target.format(r.Medians[mongostoreName], " "+r.Unit))
	}
	return append(cells, ratio.format(2), l.target.format(ratio.Median, ""))
}

// formatTable omits empty columns.
func formatTable(headings []string, lines [][]string) string {
	var shown []int
	var shownHeadings []string
	for i, heading := range headings {
		if slices.ContainsFunc(lines, func(cells []string) bool { return cells[i] != "" }) {
			shown, shownHeadings = append(shown, i), append(shownHeadings, heading)
		}
	}
	t := markdown.NewTable(shownHeadings...)
	for _, cells := range lines {
		var row []any
		for _, i := range shown {
			row = append(row, cells[i])
		}
		t.Row(row...)
	}
	return t.String()
}

// target is an upper or a lower limit. The zero value is no target.
type target struct{ min, max float64 }

// format returns the target and whether v misses it. It returns "" if v is 0, which means not measured.
func (t target) format(v float64, unit string) string {
	switch {
	case v != 0 && t.min != 0:
		return fmt.Sprint("≥ ", t.min, unit, missedIf(v < t.min))
	case v != 0 && t.max != 0:
		return fmt.Sprint("≤ ", t.max, unit, missedIf(v > t.max))
	}
	return ""
}

func missedIf(missed bool) string {
	if missed {
		return " **missed**"
	}
	return ""
}
