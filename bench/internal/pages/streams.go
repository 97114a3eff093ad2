package pages

import "github.com/execstore/mongostore/internal/testenv/markdown"

var streamLines = []struct{ name, label string }{
	{"streams/delay/median", "median delay"},
	{"streams/delay/slowest", "99th percentile"},
	{"streams/commands", "commands per second, both processes"},
	{"streams/cancel", "time from `Cancel` until the last step ends"},
}

func formatStreams(r *results) string {
	if _, ok := r.rows[streamLines[0].name]; !ok {
		return "Not measured.\n"
	}
	out := markdown.NewTable("", "`flow`")
	for _, l := range streamLines {
		values, unit := r.find(l.name, mongostore).formatValues(mongostore)
		if unit == "µs" || unit == "ms" {
			l.label += ", " + unit
		}
		out.Row(l.label, values[0])
	}
	return out.String()
}
