package pages

import (
	"fmt"
	"math"

	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/internal/testenv/markdown"
)

var overloadLines = []struct {
	label  string
	format func(*overload.Figures) string
}{
	{"peak, jobs per second", func(f *overload.Figures) string { return formatRounded(f.Peak) }},
	{"offered per second", func(f *overload.Figures) string { return formatRounded(f.Offered) }},
	{"finished per second meanwhile", func(f *overload.Figures) string { return formatRounded(f.Throughput) }},
	{fmt.Sprintf("time until all work is done (%.0f s at the peak)", overload.FullPlan.IdealSeconds()), (*overload.Figures).FormatTotal},
	{"further time until latency is normal", (*overload.Figures).FormatRecovery},
	{"failed calls", func(f *overload.Figures) string { return markdown.FormatInt(int64(f.Errors)) }},
	{"repeated handler calls or steps", func(f *overload.Figures) string { return markdown.FormatInt(int64(f.Repeats)) }},
	{"jobs unfinished at the end", func(f *overload.Figures) string { return markdown.FormatInt(int64(max(f.NotDone, f.Unfinished))) }},
}

func formatRounded(v float64) string { return markdown.FormatInt(int64(math.Round(v))) }

// formatOverload returns a table with a column for each trial.
func formatOverload(r *results) string {
	var trials []overload.Figures
	for _, name := range []string{"overload/relay", "overload/flow", "overload/bus"} {
		trials = append(trials, r.find(name, mongostore).overload)
	}
	out := markdown.NewTable("", "relay", "`flow`", "outbox")
	for _, l := range overloadLines {
		cells := []any{l.label}
		for _, f := range trials {
			cells = append(cells, l.format(&f))
		}
		out.Row(cells...)
	}
	return out.String()
}
