package monitor

import (
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// ticketsByCall maps the name of each pending call that waits for a slot to its ticket, which holds the limit and the key. The call's name
// contains both too, but cannot be split reliably, because both may contain spaces.
func ticketsByCall(tickets []runformat.IssuedTicket) map[string]runformat.Ticket {
	byCall := map[string]runformat.Ticket{}
	for _, t := range tickets {
		byCall[t.CallName()] = t.Ticket
	}
	return byCall
}

// parseLimitCall returns the name and the link for a pending call that waits for a slot. If the run began to wait after the page read its
// snapshot, the ticket is unknown, and the link leads to the list of all limits.
func (p *runPage) parseLimitCall(name string) callName {
	if t, ok := p.tickets[name]; ok {
		return newLimitName(t)
	}
	return callName{Type: runformat.LimitKind, Name: runformat.ParseCall(name).Name, LimitURL: pageURL("limits")}
}

// activePath is Summary.ActivePath, formatted for a listing. Text is escaped.
type activePath struct {
	Text    string
	IsLimit bool // the first pending call of a run is a wait for a slot
}

// newActivePath formats the active path of an execution, which for a run lists its pending calls. It does not split the path into calls,
// because their names may contain the separator.
func (r *pageRequest) newActivePath(path string) activePath {
	return activePath{escapeAndTruncateLine(path), r.showsRuns && runformat.IsLimitCall(path)}
}
