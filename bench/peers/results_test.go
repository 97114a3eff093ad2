package main

import (
	"reflect"
	"slices"
	"testing"
)

func TestSelectedRowsArePublishedOnlyOnRequest(t *testing.T) {
	for _, tc := range []struct {
		rows, write, short string
		want               bool
	}{
		{"", "", "", true},
		{"drain", "1", "", true},
		{"drain", "", "", false},
		{"drain", "1", "1", false},
	} {
		t.Setenv("BENCH", tc.rows)
		t.Setenv("BENCH_WRITE", tc.write)
		t.Setenv("BENCH_SHORT", tc.short)
		got := shouldWriteResults()
		if got != tc.want {
			t.Errorf("%+v: got %v", tc, got)
		}
	}
}

func TestEachRowKeepsTheEnvironmentOfItsMeasurement(t *testing.T) {
	section := func(rounds int, names ...string) NoopResults {
		s := NoopResults{Environment: Environment{Rounds: rounds}}
		for _, name := range names {
			s.Rows = append(s.Rows, Result{Name: name})
		}
		return s
	}
	var all Results
	all.replace("", section(1, "drain", "chain"))
	all.replace("members/", section(2, "drain"))
	all.replace("", section(3, "drain"))
	all.replace("members/", section(4, "drain"))
	want := []NoopResults{section(1, "chain"), section(3, "drain"), section(4, "members/drain")}
	if !reflect.DeepEqual(all.Sections, want) {
		t.Errorf("got %+v, want %+v", all.Sections, want)
	}
}

// Results.replace never removes a row, so the pages would keep the last figures of a row that was renamed.
func TestEveryCommittedResultHasARow(t *testing.T) {
	isKnown := map[string]bool{}
	for prefix, groups := range map[string][]rowGroup{
		"":            slices.Concat(noopGroups(), waitGroups(), historyGroups(), fullSustainedPlan.groups()),
		"standalone/": standaloneGroups(),
		"members/":    memberGroups(),
		"members8/":   memberGroups(),
	} {
		for _, name := range metricNames(groups) {
			isKnown[prefix+name] = true
		}
	}
	committed, err := readResults()
	if err != nil {
		t.Fatal(err)
	}
	for _, section := range committed.Sections {
		for _, r := range section.Rows {
			if !isKnown[r.Name] {
				t.Errorf("no benchmark measures %s", r.Name)
			}
		}
	}
}
