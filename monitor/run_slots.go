package monitor

import (
	"cmp"
	"slices"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// slotRow describes one slot of a limit. The run or one of its steps either holds the slot or waits for it.
type slotRow struct {
	Step      callName // zero if the slot is for the whole run
	Limit     callName
	IsWaiting bool
}

// setSlots lists the slots that the run and its steps hold, and those that its steps wait for. It leaves out the run's wait for its own
// slot, which the page already shows as a pending call.
func (p *runPage) setSlots() {
	if p.Stored.Ticket.Limit != "" {
		p.Limit = newLimitName(p.Stored.Ticket)
	}
	if p.Finished.IsSet() {
		return
	}
	var held, awaited []slotRow
	for _, t := range p.Stored.Tickets {
		row := slotRow{Limit: newLimitName(t.Ticket), IsWaiting: t.IsWaiting()}
		if t.Call != "" {
			row.Step = p.parseCallName(t.Call)
		}
		if !row.IsWaiting {
			held = append(held, row)
		} else if t.Call != "" {
			awaited = append(awaited, row)
		}
	}
	slices.SortStableFunc(held, func(a, b slotRow) int { return cmp.Compare(a.Step.Type, b.Step.Type) })
	all := slices.Concat(held, awaited)
	p.Slots = all[:min(len(all), rowsPerOverviewTable)]
	p.MoreSlots = len(all) - len(p.Slots)
}

func newLimitName(t runformat.Ticket) callName {
	c := callName{Type: runformat.LimitKind, Name: t.Limit, LimitURL: limitURL(t.Limit)}
	if t.Key != "" {
		c.Note = "key " + t.Key
	}
	return c
}
