package document

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

// This file model-checks the claim protocol. It explores every interleaving of three relays and a few commits
// on one execution. Each event is one bit of a set; the first event is bit 0.

// claimModel selects which filter conditions of FastClaim and AckAll the model enforces.
type claimModel struct {
	claimChecksEntries, ackAllChecksEntries bool
}

type eventSet uint8

type modelRelay struct {
	phase        string   // progress of the relay: "" (idle), "read", "took", "holds", "delivered" or "dead"
	events       eventSet // events that the relay has read or leased
	leaseExpired bool     // the relay's lease has expired
}

// modelState is one state of the model. It is comparable, so that each state is visited only once.
type modelState struct {
	outbox       eventSet
	due          bool // due_at is set
	holder       int  // 1-based index of the relay that holds the lease; 0 if there is no lease
	leaseExpired bool
	committed    int
	relays       [3]modelRelay

	delivered, acked eventSet
	redeliverable    eventSet // events that may be redelivered, because their lease expired
}

const (
	maxModelCommits = 3
	maxModelCrashes = 1
)

// isClaimable mirrors ClaimParams.ClaimableFilter.
func (s *modelState) isClaimable() bool { return s.due && (s.holder == 0 || s.leaseExpired) }

// successors returns all states reachable from s in one step, or the invariant that a step violates.
func (m claimModel) successors(s modelState) (next []modelState, violation string) {
	if s.committed < maxModelCommits {
		n := s
		n.outbox |= 1 << s.committed
		n.committed, n.due = s.committed+1, true
		next = append(next, n)
		if s.holder > 0 && s.relays[s.holder-1].phase == "delivered" { // the handler's commit acks the delivered events
			events := s.relays[s.holder-1].events
			n.outbox, n.acked = n.outbox&^events, n.acked|events
			next = append(next, n)
		}
	}
	if s.holder > 0 && !s.leaseExpired {
		n := s
		n.leaseExpired, n.redeliverable, n.relays[s.holder-1].leaseExpired = true, s.redeliverable|s.outbox, true
		next = append(next, n)
	}
	for i := range s.relays {
		n, ok, violation := m.step(s, i)
		if violation != "" {
			return nil, violation
		}
		if ok {
			next = append(next, n)
		}
		if r := s.relays[i]; r.phase == "delivered" && s.holder == i+1 && s.outbox != 0 && s.outbox&r.events == 0 { // the relay continues with new events under the same lease
			n = s
			n.relays[i].phase, n.relays[i].events = "holds", s.outbox
			next = append(next, n)
		}
		if s.relays[i].phase != "dead" && s.countCrashes() < maxModelCrashes {
			n = s
			n.relays[i] = modelRelay{phase: "dead"} // the crashed relay's lease has not expired yet
			next = append(next, n)
		}
	}
	return next, ""
}

func (s *modelState) countCrashes() (n int) {
	for _, r := range s.relays {
		if r.phase == "dead" {
			n++
		}
	}
	return n
}

// step returns the state after the next action of relay i. ok is false if the relay cannot act.
func (m claimModel) step(s modelState, i int) (_ modelState, ok bool, violation string) {
	r, token := &s.relays[i], i+1
	switch r.phase {
	case "":
		if !s.isClaimable() || s.outbox == 0 {
			return s, false, ""
		}
		if s.holder == 0 {
			*r = modelRelay{phase: "read", events: s.outbox}
		} else { // ClaimUpdate takes over an expired lease; the events are read afterwards
			s.holder, s.leaseExpired, r.phase = token, false, "took"
		}
	case "read": // FastClaim
		if s.holder == 0 && s.due && (s.outbox == r.events || !m.claimChecksEntries) {
			s.holder, s.leaseExpired, r.phase = token, false, "holds"
		} else {
			*r = modelRelay{}
		}
	case "took":
		if s.holder == token {
			r.phase, r.events = "holds", s.outbox
		} else {
			*r = modelRelay{}
		}
	case "holds":
		if r.leaseExpired {
			s.redeliverable |= r.events
		}
		if twice := r.events & s.delivered &^ s.redeliverable; twice != 0 {
			return s, true, fmt.Sprintf("%b was delivered twice", twice)
		}
		if first := r.events &^ s.delivered; first != 0 && s.delivered&(s.delivered+1) != 0 {
			return s, true, fmt.Sprintf("%b was delivered out of order", first)
		}
		s.delivered, r.phase = s.delivered|r.events, "delivered"
	case "delivered":
		if s.holder == token {
			if s.outbox&^r.events == 0 || !m.ackAllChecksEntries { // AckAll
				s.acked, s.outbox = s.acked|s.outbox, 0
			} else { // FinishLease
				s.acked, s.outbox = s.acked|r.events, s.outbox&^r.events
			}
			s.holder, s.leaseExpired, s.due = 0, false, s.outbox != 0
		}
		*r = modelRelay{}
	default:
		return s, false, ""
	}
	return s, true, ""
}

// checkInvariants describes the first invariant that s violates, or returns "".
func (s *modelState) checkInvariants() string {
	holders := 0
	for i, r := range s.relays {
		if (r.phase == "holds" || r.phase == "delivered") && s.holder == i+1 && !s.leaseExpired {
			holders++
		}
	}
	switch all := eventSet(1<<s.committed - 1); {
	case holders > 1:
		return "two relays hold the lease"
	case s.acked&^s.delivered != 0:
		return "an event was acked without being delivered"
	case s.outbox|s.acked != all:
		return "an event is lost"
	case s.outbox != 0 && !s.due:
		return "events are pending but due_at is not set"
	}
	return ""
}

// explore visits all reachable states. It returns the first violation and the number of states visited.
func (m claimModel) explore() (violation string, states int) {
	seen := map[modelState]bool{{}: true}
	for todo := []modelState{{}}; len(todo) > 0; {
		s := todo[len(todo)-1]
		todo = todo[:len(todo)-1]
		if violation := s.checkInvariants(); violation != "" {
			return violation, len(seen)
		}
		next, violation := m.successors(s)
		if violation != "" {
			return violation, len(seen)
		}
		if len(next) == 0 && s.outbox != 0 {
			return "no relay can deliver the pending events", len(seen)
		}
		for _, n := range next {
			if !seen[n] {
				seen[n] = true
				todo = append(todo, n)
			}
		}
	}
	return "", len(seen)
}

// The test also disables each filter condition in turn, to show that the model detects the resulting bug.
func TestClaimProtocolUnderAllInterleavings(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		rules claimModel
		want  string
	}{
		"both conditions":          {claimModel{true, true}, ""},
		"claim ignores new events": {claimModel{false, true}, "delivered twice"},
		"ack removes new events":   {claimModel{true, false}, "acked without being delivered"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			violation, states := c.rules.explore()
			t.Logf("%d states", states)
			if c.want == "" {
				require.Empty(t, violation)
				return
			}
			require.Contains(t, violation, c.want)
		})
	}
}
