package main

import (
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// flowBlock names the markers around the table that compares package flow with DBOS.
const flowBlock = "peers-flow"

// target is an upper or a lower limit. The zero value is no target.
type target struct{ min, max float64 }

func (t target) isMissedBy(v float64) bool { return v < t.min || t.max != 0 && v > t.max }

func (t target) String() string {
	switch {
	case t.min != 0:
		return fmt.Sprint("≥ ", t.min)
	case t.max != 0:
		return fmt.Sprint("≤ ", t.max)
	}
	return ""
}

// flowTableRows lists the lines of the table. cell returns a peer's text, and the value that the target applies to.
var flowTableRows = []struct {
	name, label string
	cell        func(r Result, peer string) (string, float64)
	target      target
}{
	{flowConcurrentRow, "32 callers, workflows/s", medianCell, target{}},
	{flowConcurrentRow, "… ÷ DBOS", dbosRatioCell, target{min: 2}},
	{flowConcurrentRow + "/cpu", "… CPU per workflow, µs", medianCell, target{}},
	{flowConcurrentRow + "/cpu", "… CPU ÷ baseline", stepsRatioCell, target{max: 1.25}},
	{flowConcurrentRow + "/commands", "… commands per workflow", medianCell, target{max: 4.5}},
	{flowSingleRow, "one caller, workflows/s", medianCell, target{}},
	{flowSingleRow, "… ÷ DBOS", dbosRatioCell, target{}},
	{flowSingleRow + "/cpu", "… CPU per workflow, µs", medianCell, target{}},
	{flowSingleRow + "/commands", "… commands per workflow", medianCell, target{}},
	{stepsRow + "/cpu", "baseline: CPU per workflow, µs", baselineCell, target{}},
	{stepsRow + "/commands", "… commands per workflow", baselineCell, target{}},
}

func medianCell(r Result, peer string) (string, float64) {
	return r.formatMedian(peer), r.Medians[peer]
}

func baselineCell(r Result, peer string) (string, float64) {
	if peer == dbosName {
		return "", 0
	}
	return medianCell(r, peer)
}

func dbosRatioCell(r Result, peer string) (string, float64) {
	return r.RatiosToDBOS[peer].String(), r.RatiosToDBOS[peer].Median
}

func stepsRatioCell(r Result, peer string) (string, float64) {
	return r.RatiosToSteps[peer].String(), r.RatiosToSteps[peer].Median
}

func (r *Results) row(name string) (Result, bool) {
	i := slices.IndexFunc(r.Rows, func(row Result) bool { return row.Name == name })
	if i < 0 {
		return Result{}, false
	}
	return r.Rows[i], true
}

func (r *Results) hasFlowRows() bool {
	return slices.ContainsFunc(r.Rows, func(row Result) bool { return isFlowRow(row.Name) })
}

func (r *Results) flowMarkdown() string {
	if !r.hasFlowRows() {
		return "Not measured yet.\n"
	}
	t := markdown.NewTable("", "flow, replica set", "flow, standalone", dbosName, "target")
	for _, shown := range flowTableRows {
		row, ok := r.row(shown.name)
		if !ok {
			continue
		}
		cells := []any{shown.label}
		for _, peer := range []string{defaultName, tunedName, dbosName} {
			text, value := shown.cell(row, peer)
			cells = append(cells, text+missedIf(text != "" && shown.target.isMissedBy(value)))
		}
		t.Row(append(cells, shown.target)...)
	}
	return t.String() + "\n" + r.environment() + "\n"
}
