package pages

import (
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

// comparison is a line of a table in which each line names its own second series. That series may be empty.
type comparison struct{ name, label, series, caption string }

var limitLines = []comparison{
	{"flow/limited", "one-step workflows per second, concurrency 20", dbos, dbos},
	{"flow/limited/50ms", "the same with a step of 50 ms", dbos, dbos},
	{"limits/admissions/one", "runs without steps per second, concurrency 500", baseline, "no limit"},
	{"limits/admissions/hundred", "the same with 100 keys", baseline, "no limit"},
	{"limits/slots", "use of 20 slots by 200 parallel steps of 0.2 to 2 s", "", ""},
	{"limits/rate/reached", "share reached of a rate of 500 in 10 s", "", ""},
}

var sustainedLines = []comparison{
	{"sustained/flow/first", "workflows per second, first 10 s", dbos, dbos},
	{"sustained/flow", "the same over 3 minutes", dbos, dbos},
	{"sustained/relay/first", "jobs per second, first 10 s", river, river},
	{"sustained/relay", "the same over 3 minutes", river, river},
	{"sustained/outbox/first", "outbox events per second, first 10 s", river, river},
	{"sustained/outbox", "the same over 3 minutes", river, river},
	{"sustained/backlog", "backlog of 150,000: " + drainLabel, river, river},
	{"sustained/backlog/delay/normal", "job's delay before the backlog", river, river},
	{"sustained/backlog/delay/after", "the same just after it", river, river},
}

// formatComparisons shows the rows whose names are the prefix followed by the name of a line.
func formatComparisons(r *results, prefix string, lines []comparison) string {
	out := markdown.NewTable("", mongostore, "compared with", "ratio")
	for _, l := range lines {
		series := []string{mongostore}
		if l.series != "" {
			series = append(series, l.series)
		}
		found := r.find(prefix+l.name, series...)
		values, unit := found.formatValues(series...)
		other := ""
		if l.series != "" {
			other = l.caption + ": " + values[1]
		}
		out.Row(strings.TrimSuffix(l.label+", "+unit, ", "), values[0], other, found.formatRatio(l.series))
	}
	return out.String()
}
