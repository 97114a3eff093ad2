package monitor

import (
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// ticketsByCall returns the tickets in a run's snapshot by the names of their pending calls. Such a name cannot be parsed,
// because both the limit and the key may contain spaces.
func ticketsByCall(tickets []runformat.IssuedTicket) map[string]runformat.Ticket {
	byCall := map[string]runformat.Ticket{}
	for _, t := range tickets {
		byCall[t.CallName()] = t.Ticket
	}
	return byCall
}

// parseLimitCall links to the list of limits if the run took the ticket after the page had read its snapshot.
func (p *runPage) parseLimitCall(name string) callName {
	if t, ok := p.tickets[name]; ok {
		return newLimitName(t)
	}
	return callName{Type: runformat.LimitKind, Name: runformat.ParseCall(name).Name, LimitURL: pageURL("limits")}
}

// activePath is the active path of an execution in a listing. Text is escaped.
type activePath struct {
	Text    string
	IsLimit bool // the first pending call of a run is a wait for a slot
}

// newActivePath does not split the path into calls, because their names may contain its separator.
func (r *pageRequest) newActivePath(path string) activePath {
	return activePath{escapeAndTruncateLine(path), r.showsRuns && runformat.IsLimitCall(path)}
}
