package main

import (
	"errors"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// writePages regenerates the README's figures, and a table in docs/performance.md for each first element of
// the row names.
func writePages() error {
	var results []result
	var peers peerResults
	if err := errors.Join(readJSON(resultsFile, &results), readJSON("peers/"+resultsFile, &peers)); err != nil {
		return err
	}
	tables := map[string][]row{}
	for _, b := range allBenchmarks() {
		for _, r := range b.rows {
			block, _, _ := strings.Cut(r.name, "/")
			tables[block] = append(tables[block], r)
		}
	}
	for block, rows := range tables {
		format := resultTable
		if block == overloadBlock {
			format = overloadTable
		}
		if err := markdown.WriteBlock("../docs/performance.md", block, format(results, rows)); err != nil {
			return err
		}
	}
	return markdown.WriteBlock("../README.md", "figures", headlineTable(results, peers))
}

// resultTable omits rows that were not measured, and the column "before" if it would be empty.
func resultTable(results []result, rows []row) string {
	var cells [][]any
	var environments []string
	hasBefore := false
	for _, r := range rows {
		i := indexOfResult(results, r.name)
		if i < 0 {
			continue
		}
		res := results[i]
		cells = append(cells, []any{r.label, formatValue(res.Measured) + " " + r.unit, formatValue(res.Baseline) + " (" + r.baselineLabel + ")",
			res.formatRatio(), r.formatTarget(res.Ratio), formatValue(res.RatioBefore)})
		hasBefore = hasBefore || res.RatioBefore != 0
		if !slices.Contains(environments, res.Environment.String()) {
			environments = append(environments, res.Environment.String())
		}
	}
	if len(cells) == 0 {
		return "Not measured yet.\n"
	}
	columns := []string{"", "measured", "baseline", "ratio", "target"}
	if hasBefore {
		columns = append(columns, "ratio before")
	}
	table := markdown.NewTable(columns...)
	for _, line := range cells {
		table.Row(line[:len(columns)]...)
	}
	return table.String() + "\nMeasured on " + strings.Join(environments, "; some rows on ") + ".\n"
}
