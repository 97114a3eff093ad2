package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

const (
	overloadBlock      = "overload"
	minOverloadShare   = 0.8
	maxRecoverySeconds = 5
)

// overloadLine is a line of the overload table.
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
		{"… share of the peak", fmt.Sprintf("≥ %.0f %%", 100*minOverloadShare), formatShare},
		{"overload's end to backlog's end", "", formatBacklog},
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

// formatShare rounds down, so that a missed target never prints as the target.
func formatShare(f *overload.Figures) (text string, missed bool) {
	return fmt.Sprintf("%d %%", int(100*f.Throughput/f.Peak)), f.Throughput/f.Peak < minOverloadShare
}

func formatBacklog(f *overload.Figures) (text string, missed bool) {
	if f.Backlog == nil {
		return fmt.Sprintf("over %.0f s", fullOverload.MaxBacklog.Seconds()), false
	}
	return fmt.Sprintf("%.1f s", *f.Backlog), false
}

func formatRecovery(f *overload.Figures) (text string, missed bool) {
	switch {
	case f.Backlog == nil:
		return "not reached", true
	case f.Recovery == nil:
		return fmt.Sprintf("over %.0f s", (overload.RecoveryWindows * fullOverload.Window).Seconds()), true
	}
	return fmt.Sprintf("%.0f s", *f.Recovery), *f.Recovery > maxRecoverySeconds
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

// overloadTable has a column for each measured row and revision.
func overloadTable(results []result, rows []row) string {
	var figures []*overload.Figures
	var environments []string
	columns := []string{""}
	for _, r := range rows {
		i := indexOfResult(results, r.name)
		if i < 0 {
			continue
		}
		res := results[i]
		columns, figures = append(columns, r.label), append(figures, res.Overload)
		if res.OverloadBefore != nil {
			columns, figures = append(columns, "… before"), append(figures, res.OverloadBefore)
		}
		if !slices.Contains(environments, res.Environment.String()) {
			environments = append(environments, res.Environment.String())
		}
	}
	if len(figures) == 0 {
		return "Not measured yet.\n"
	}
	table := markdown.NewTable(append(columns, "target")...)
	for _, line := range overloadLines() {
		cells := []any{line.label}
		for _, f := range figures {
			cells = append(cells, line.formatCell(f))
		}
		table.Row(append(cells, line.target)...)
	}
	return table.String() + "\nMeasured on " + strings.Join(environments, "; some columns on ") + ".\n"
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
