package main

import (
	"slices"
	"strings"
	"testing"
)

func TestTablesCompareWithinRounds(t *testing.T) {
	all := samples{
		"flow/concurrent": {
			mongostoreName: {{Time: 1000, CPU: 1500, Commands: 5}, {Time: 1000, CPU: 1500, Commands: 5}},
			baseName:       {{Time: 2000}, {Time: 2000}},
			dbosName:       {{Time: 2500, CPU: 3000}, {Time: 2500, CPU: 3000}},
		},
		"flow/concurrent/pipelined": {mongostoreName: {{Time: 1000}, {Time: 800}}, baseName: {{Time: 1000}, {Time: 1000}}},
		"latency/remote/tuned":      {mongostoreName: {{Time: 30}, {Time: 30}}, riverName: {{Time: 20}, {Time: 20}}},
	}
	var text strings.Builder
	for _, table := range noopTables {
		text.WriteString(table.markdown(all.results(noopGroups())))
	}
	for _, want := range []string{
		"| 32 callers, workflows/s | 1,000 | 400 | 2.50 |\n",
		"| … commands each | 5.00 |  |  |\n",
		"| 32 callers, pipelined, workflows/s | 1,130 | 400 | 2.81 (2.50 to 3.13) |\n",
		"| 32 callers, pipelined, workflows/s | 1,130 | 1,000 | 1.13 (1.00 to 1.25) |\n",
		"| enqueue to handler, another process, µs | 30 | 20 | 1.50 |\n",
	} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("missing %q in\n%s", want, &text)
		}
	}
}

// A line with a misspelled name would silently be left out of its table.
func TestEveryLineNamesAMetric(t *testing.T) {
	check := func(groups []rowGroup, tables ...table) {
		names := metricNames(groups)
		for _, table := range tables {
			for _, l := range table.lines {
				if !slices.Contains(names, l.result) {
					t.Errorf("%s: no metric is named %q", table.title, l.result)
				}
			}
		}
	}
	check(noopGroups(), noopTables...)
	check(memberGroups(), loneTables...)
	check(waitGroups(), waitsTable)
	check(historyGroups(), historyTable)
	sustained := fullSustainedPlan.groups()
	for _, r := range sustained[0].rows {
		check(sustained, sustainedTables(r)...)
	}
}

func metricNames(groups []rowGroup) (names []string) {
	for _, g := range groups {
		for _, r := range g.rows {
			for _, m := range r.metrics() {
				names = append(names, r.name+m.name)
			}
		}
	}
	return names
}
