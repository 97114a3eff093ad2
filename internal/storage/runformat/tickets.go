package runformat

// LimitsPrefix follows a queue's prefix in the names of the collections that hold the queue's limits. Those names cannot collide
// with the collections of another queue, because a queue's name has no underscore.
const LimitsPrefix = "_limits_"

// LimitsMarkerID is the _id of the document in a queue's counters collection that says that the queue has limits.
const LimitsMarkerID = "limits"

// Ticket is the request of a run or a step for a slot of a concurrency or rate limit. It has the fields of flow.Ticket.
type Ticket struct {
	Limit    string `json:"limit"`
	Key      string `json:"key,omitempty"`
	Priority int    `json:"priority,omitempty"`
	Cost     int    `json:"cost,omitempty"` // if above 1, it is also the suffix of IssuedTicket.ID
}

// CallName returns the name of the pending call of a run that waits with this ticket.
func (t Ticket) CallName() string {
	if t.Key == "" {
		return LimitKind.Call(t.Limit)
	}
	return LimitKind.Call(t.Limit + " " + t.Key)
}

// The states of an IssuedTicket. In any state but TicketWaiting, the ticket has a slot.
const (
	TicketWaiting  = "waiting"
	TicketAdmitted = "admitted"
	TicketBegun    = "begun"
)

// IssuedTicket is a Ticket that waits for a slot or has one. The slot is free once the run no longer has the ticket.
type IssuedTicket struct {
	ID   string `json:"id"`             // sorts by age, and is never reused
	Call string `json:"call,omitempty"` // the checkpoint name of the step; empty for the run's own ticket
	Ticket
	State string `json:"state"`
	// IsRated means that the ticket counts against a rate limit, so the run must record TicketBegun once the work has begun.
	IsRated bool `json:"rated,omitempty"`
	// MayHaveBegun means that the work may have begun before the ticket was issued, for example in a process that then crashed. A
	// cancellation must not skip such work, even while the ticket waits, because its effect may already have happened.
	MayHaveBegun bool `json:"may_have_begun,omitempty"`
}

// IsWaiting reports whether the ticket has no slot yet.
func (t IssuedTicket) IsWaiting() bool { return t.State == TicketWaiting }
