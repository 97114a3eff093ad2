package main

import (
	"fmt"

	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

const (
	// The light load after the overload adds 6 % to the ideal. The rest allows for jobs that a backlog sends through the
	// database, which at the peak are handed over in memory.
	maxTotalOverIdeal  = 1.25
	maxRecoverySeconds = 5
)

var maxTotalSeconds = maxTotalOverIdeal * overload.FullPlan.IdealSeconds()

// overloadLine is a line of the terminal output of an overload row.
type overloadLine struct {
	label, target string
	format        func(f *overload.Figures) (text string, missed bool)
}

func overloadLines() []overloadLine {
	value := func(label string, get func(*overload.Figures) float64) overloadLine {
		return overloadLine{label, "", func(f *overload.Figures) (string, bool) { return formatValueOrZero(get(f)), false }}
	}
	count := func(label, target string, get func(*overload.Figures) int) overloadLine {
		return overloadLine{label, target, func(f *overload.Figures) (string, bool) {
			return markdown.FormatInt(int64(get(f))), target != "" && get(f) != 0
		}}
	}
	return []overloadLine{
		value("peak, jobs/s", func(f *overload.Figures) float64 { return f.Peak }),
		value("normal latency, ms", func(f *overload.Figures) float64 { return f.NormalP90 }),
		value("offered during overload, jobs/s", func(f *overload.Figures) float64 { return f.Offered }),
		value("done during overload, jobs/s", func(f *overload.Figures) float64 { return f.Throughput }),
		{"time until all work is done", fmt.Sprintf("≤ %.0f s", maxTotalSeconds), formatTotal},
		{"backlog's end to normal latency", fmt.Sprintf("≤ %d s", maxRecoverySeconds), formatRecovery},
		count("calls", "", func(f *overload.Figures) int { return f.Jobs }),
		count("… that returned an error", "", func(f *overload.Figures) int { return f.Errors }),
		count("leases lost", "0", func(f *overload.Figures) int { return f.LostLeases }),
		count("repeated executions", "0", func(f *overload.Figures) int { return f.Repeats }),
		count("jobs not done at the end", "0", func(f *overload.Figures) int { return f.NotDone }),
		count("jobs unfinished in the database", "0", func(f *overload.Figures) int { return f.Unfinished }),
	}
}

func formatValueOrZero(v float64) string {
	if v == 0 {
		return "0"
	}
	return formatValue(v)
}

func formatTotal(f *overload.Figures) (text string, missed bool) {
	return f.FormatTotal(), overload.FullPlan.TotalSeconds(f) > maxTotalSeconds
}

func formatRecovery(f *overload.Figures) (text string, missed bool) {
	return f.FormatRecovery(), f.Backlog == nil || f.Recovery == nil || *f.Recovery > maxRecoverySeconds
}

func (l overloadLine) formatCell(f *overload.Figures) string {
	if f == nil {
		return ""
	}
	text, missed := l.format(f)
	if missed {
		text += " **missed**"
	}
	return text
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
		fmt.Printf("    %-34s %24s %24s  %s\n", line.label, line.formatCell(res.Overload), line.formatCell(res.OverloadBefore), line.target)
	}
	for i, f := range []*overload.Figures{res.Overload, res.OverloadBefore} {
		if f != nil && f.FirstError != "" {
			fmt.Printf("    %sfirst error: %s\n", []string{"", basePrefix}[i], f.FirstError)
		}
	}
}
