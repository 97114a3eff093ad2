package pages

import "github.com/execstore/mongostore/internal/testenv/markdown"

// limitLines come from both results files. A line without a series has no comparison.
var limitLines = []struct{ name, label, series, caption string }{
	{"flow/limited/poll20", "one-step workflows per second, concurrency 20", dbos, dbos},
	{"flow/limited", "the same, DBOS polling every 2 ms", dbos, dbos},
	{"flow/limited/50ms", "50 ms steps, DBOS polling every 2 ms", dbos, dbos},
	{"limits/admissions/one", "empty runs admitted and finished per second", baseline, "unlimited"},
	{"limits/admissions/hundred", "the same, 100 keys", "", ""},
	{"limits/slots", "use of 20 slots by 200 parallel steps", "", ""},
	{"limits/rate/reached", "share of a rate reached", "", ""},
	{"limits/rate/window", "most starts within 10 s", baseline, "quota"},
	{"limits/backlog/delay", "a run's delay while 1,000,000 runs of another key wait", baseline, "alone"},
	{"limits/backlog/commands", "commands for that run", baseline, "alone"},
	{"limits/backlog/documents", "documents examined for that run", baseline, "alone"},
	{"limits/size/keys/commands", "commands per admission, 1,000,000 keys with a daily rate", baseline, "10,000 keys"},
	{"limits/size/keys/bytes", "bytes per such admission", baseline, "10,000 keys"},
	{"limits/size/holders/commands", "commands per admission, 20,000 sleeping holders", baseline, "200 holders"},
	{"limits/size/holders/bytes", "bytes per such admission", baseline, "200 holders"},
}

// formatLimits omits the rows that have no results, because each results file gets them from a command of its own.
func formatLimits(r *results) string {
	out := markdown.NewTable("", "`flow`", "compared with")
	isEmpty := true
	for _, l := range limitLines {
		if _, ok := r.rows[l.name]; !ok {
			continue
		}
		series := []string{mongostore}
		if l.series != "" {
			series = append(series, l.series)
		}
		values, unit := r.find(l.name, series...).formatValues(series...)
		label := l.label
		comparison := ""
		if unit == "%" || unit == "µs" || unit == "ms" { // the labels name the other units
			label += ", " + unit
		}
		if l.series != "" {
			comparison = l.caption + ": " + values[1]
		}
		out.Row(label, values[0], comparison)
		isEmpty = false
	}
	if isEmpty {
		return "Not measured.\n"
	}
	return out.String()
}
