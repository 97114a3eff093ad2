package main

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/execstore/mongostore/internal/testenv/markdown"
)

var faultColumns = []string{"kind", "faults", "acknowledged operations", "unknown outcomes", "violations"}

func (r *report) faultTable() string {
	t := markdown.NewTable(faultColumns...)
	for _, row := range r.faultRows() {
		t.Row(row...)
	}
	return t.String() + "\nMeasured with " + r.durationSettings() + ". " + resolution(sumRecords(r.faults)) + "\n"
}

// faultRows returns the cells under faultColumns for each kind that has records.
func (r *report) faultRows() (rows [][]any) {
	addRow := func(label string, faults any, sum record) {
		rows = append(rows, []any{label, faults, sum.Acknowledged, unknownCell(sum), violationsCell(sum)})
	}
	for _, kind := range r.kinds {
		switch sum, ran := r.faults[kind.id]; {
		case !ran:
		case kind.id == kindSmallPool:
			addRow(kind.label, "", sum)
		case sum.LostReplies > 0:
			addRow(kind.label, fmt.Sprintf("%s (%s)", markdown.FormatInt(sum.Injected), count(sum.LostReplies, "lost replies")), sum)
		default:
			addRow(kind.label, sum.Injected, sum)
		}
	}
	return rows
}

// unknownCell returns the number of unknown outcomes, and of the resolved ones if that differs.
func unknownCell(sum record) any {
	if sum.Resolved == sum.Unknown {
		return sum.Unknown
	}
	return fmt.Sprintf("%s (**%s**)", markdown.FormatInt(sum.Unknown), count(sum.Resolved, "resolved"))
}

// violationsCell returns 0, or the number of each kind of violation that occurred.
func violationsCell(sum record) any {
	var found []string
	mention := func(n int64, kind string) {
		if n > 0 {
			found = append(found, count(n, kind))
		}
	}
	mention(sum.Lost, "lost")
	mention(sum.Doubled, "applied twice")
	mention(sum.Reordered, "out of order")
	mention(sum.Wrong, "wrong results")
	if len(found) == 0 {
		return int64(0)
	}
	return "**" + strings.Join(found, ", ") + "**"
}

// resolution returns the sentence that says whether the unknown outcomes were resolved.
func resolution(total record) string {
	if total.Resolved == total.Unknown {
		return "All unknown outcomes were resolved."
	}
	return "**Some unknown outcomes were not resolved.**"
}

func (r *report) durationSettings() string {
	return "`DURATION=" + strings.Join(slices.Sorted(maps.Keys(r.durations)), "` and `DURATION=") + "`"
}

// count returns a text such as "1,200 loads".
func count(n int64, noun string) string { return markdown.FormatInt(n) + " " + noun }
