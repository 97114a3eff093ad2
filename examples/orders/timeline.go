package main

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"
)

// timelineRow is a trace step and the ID of its execution.
type timelineRow struct {
	TraceStep
	execution string
}

// orderTimeline merges the trace steps of an order, its parcels and its account in time order.
func orderTimeline(state *FinalState, id string) []timelineRow {
	var all []timelineRow
	o := state.Orders[id]
	for _, step := range o.Trace {
		all = append(all, timelineRow{step, id})
	}
	for _, r := range o.Machine.Plan.Regions {
		child := parcelID(id, r.Name)
		for _, step := range state.Parcels[child].Trace {
			all = append(all, timelineRow{step, child})
		}
	}
	account := o.Machine.Plan.Account
	for _, step := range state.Accounts[account].Trace {
		if step.Order == id {
			all = append(all, timelineRow{step, account})
		}
	}
	slices.SortStableFunc(all, func(a, b timelineRow) int { return cmp.Compare(a.At, b.At) })
	return all
}

// pickOrderToShow prefers an order that was shipped after a reminder, and then the order that the most
// workers handled.
func pickOrderToShow(state *FinalState) string {
	best := ""
	bestScore := -1
	for id, stored := range state.Orders {
		score := len(workerNames(orderTimeline(state, id)))
		if o := stored.Machine; o.Status == statusDone && o.Reminders > 0 {
			score += 1000
		}
		if score > bestScore || score == bestScore && id < best {
			best = id
			bestScore = score
		}
	}
	return best
}

func workerNames(timeline []timelineRow) []string {
	var names []string
	for _, l := range timeline {
		names = append(names, l.Worker)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// printTimeline prints the timeline of an order as a table.
func printTimeline(out io.Writer, state *FinalState, id string) {
	timeline := orderTimeline(state, id)
	if len(timeline) == 0 {
		return
	}
	o := state.Orders[id].Machine
	took := time.Duration(timeline[len(timeline)-1].At-timeline[0].At) * time.Microsecond
	fmt.Fprintf(out, "\nTimeline of %s, %s from %s, payer %s, %s: %d commits by %d processes in %.1f s\n\n",
		id, formatCents(o.Plan.Amount), o.Plan.Account, o.Plan.Payer, o.Outcome, len(timeline), len(workerNames(timeline)), took.Seconds())
	table := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	for _, l := range timeline {
		at := time.Duration(l.At-timeline[0].At) * time.Microsecond
		short := strings.NewReplacer("parcel:"+id+":", "parcel ", id, "order")
		fmt.Fprintf(table, "  %7.3f s\t%s\t%s\t%s\t%s\n", at.Seconds(),
			short.Replace(l.execution), l.Event, l.Worker, short.Replace(strings.Join(l.Did, "; ")))
	}
	_ = table.Flush()
}
