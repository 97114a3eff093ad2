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
	headings = append(headings, t.columns[0].heading+" ÷ "+t.columns[1].heading)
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
	return append(cells, r.Ratios[t.columns[1].peer].format(2))
}

// formatTable omits empty columns.
func formatTable(headings []string, lines [][]string) string {
	var shown []int
	var shownHeadings []string
	for i, heading := range headings {
		if slices.ContainsFunc(lines, func(cells []string) bool { return cells[i] != "" }) {
			shown = append(shown, i)
			shownHeadings = append(shownHeadings, heading)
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
