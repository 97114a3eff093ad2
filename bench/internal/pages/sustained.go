package pages

import "slices"

var sustainedTables = []table{
	{"sustained-jobs", riverColumns, true, slices.Concat(
		sustainedLines("sustained/relay", "jobs per second", "CPU per job"),
		sustainedLines("sustained/outbox", "outbox events per second", "CPU per event"),
	)},
	{
		"sustained-workflows", []column{{mongostore, "`flow`"}, {dbos, dbos}}, true,
		sustainedLines("sustained/flow", "workflows per second", "CPU per workflow"),
	},
	{"sustained-backlog", riverColumns, true, []line{
		{"sustained/backlog", "backlog of 150,000: " + drainLabel},
		{"sustained/backlog/cpu", "CPU per finished job"},
		{"sustained/backlog/delay/normal", "job's delay before the backlog"},
		{"sustained/backlog/delay/after", "the same, 0 to 3 s after it"},
		{"sustained/backlog/delay/later", "the same, 5 to 7 s after it"},
	}},
}

func sustainedLines(row, rateLabel, cpuLabel string) []line {
	return []line{
		{row + "/first", rateLabel + ", first 10 s"},
		{row, "the same over 3 minutes"},
		{row + "/first/cpu", cpuLabel + ", first 10 s"},
		{row + "/cpu", "the same over 3 minutes"},
	}
}

// formatMeasured omits the lines without results, because rows can be published one at a time.
func (t table) formatMeasured(r *results) string {
	t.lines = slices.DeleteFunc(slices.Clone(t.lines), func(l line) bool { return r.rows[l.name].values == nil })
	if len(t.lines) == 0 {
		return "Not measured.\n"
	}
	return t.format(r)
}
