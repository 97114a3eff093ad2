package main

import (
	"fmt"

	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// overloadLine is a line of the terminal output of an overload row.
type overloadLine struct {
	label  string
	format func(*overload.Figures) string
}

func overloadLines() []overloadLine {
	value := func(label string, get func(*overload.Figures) float64) overloadLine {
		return overloadLine{label, func(f *overload.Figures) string { return formatValueOrZero(get(f)) }}
	}
	count := func(label string, get func(*overload.Figures) int) overloadLine {
		return overloadLine{label, func(f *overload.Figures) string { return markdown.FormatInt(int64(get(f))) }}
	}
	return []overloadLine{
		value("peak, jobs/s", func(f *overload.Figures) float64 { return f.Peak }),
		value("normal latency, ms", func(f *overload.Figures) float64 { return f.NormalP90 }),
		value("offered during overload, jobs/s", func(f *overload.Figures) float64 { return f.Offered }),
		value("done during overload, jobs/s", func(f *overload.Figures) float64 { return f.Throughput }),
		{"time until all work is done", (*overload.Figures).FormatTotal},
		{"backlog's end to normal latency", (*overload.Figures).FormatRecovery},
		count("calls", func(f *overload.Figures) int { return f.Jobs }),
		count("… that returned an error", func(f *overload.Figures) int { return f.Errors }),
		count("leases lost", func(f *overload.Figures) int { return f.LostLeases }),
		count("repeated executions", func(f *overload.Figures) int { return f.Repeats }),
		count("jobs not done at the end", func(f *overload.Figures) int { return f.NotDone }),
		count("jobs unfinished in the database", func(f *overload.Figures) int { return f.Unfinished }),
	}
}

func formatValueOrZero(v float64) string {
	if v == 0 {
		return "0"
	}
	return formatValue(v)
}

func (l overloadLine) formatCell(f *overload.Figures) string {
	if f == nil {
		return ""
	}
	return l.format(f)
}

// printOverload prints the figures that a row's line has no columns for. Those of a smoke run mean nothing.
func printOverload(res result, showFigures bool) {
	if baseRevision != "" && res.OverloadBefore == nil {
		fmt.Println("    the base revision was not measured: the build has no copy of its package flow")
	}
	if !showFigures {
		return
	}
	for _, line := range overloadLines() {
		fmt.Printf("    %-34s %24s %24s\n", line.label, line.formatCell(res.Overload), line.formatCell(res.OverloadBefore))
	}
	for i, f := range []*overload.Figures{res.Overload, res.OverloadBefore} {
		if f != nil && f.FirstError != "" {
			fmt.Printf("    %sfirst error: %s\n", []string{"", basePrefix}[i], f.FirstError)
		}
	}
}
