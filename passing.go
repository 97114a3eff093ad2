package mongostore

import (
	"context"

	"github.com/execstore/mongostore/internal/document"
)

// PassedEntries returns the pending spawns and events that a timer has passed, given the ctx of its
// handler; see RelayConfig.TimersPassBackoff. They are in delivery order, at most 100 of each kind: the
// first is backing off, and the others wait behind it. It is empty if the timer has passed nothing, and
// for any other ctx. It sends no command.
//
// To withdraw an entry, put it in Changes.Acks of the commit that handles the timer. The entries carry the
// timer's Token, so that commit is applied only while no other handler can have been called for them,
// and fails with ErrLeaseLost otherwise. No relay delivers a withdrawn entry afterwards. Its earlier
// attempts may have reached the receiver although they failed, as after a timeout.
func PassedEntries(ctx context.Context) []Entry {
	if t, _ := ctx.Value(turnKey{}).(*turn); t != nil && t.lease.passed != nil {
		return t.lease.passed.entries()
	}
	return nil
}

// maySplit reports whether the stored lease may be split. That is not known of one without entries,
// which may never have been read.
func (l *Lease) maySplit() bool { return l.split || l.size() == 0 }

// rulesFor returns the rules by which a lease is ended.
func (s *Store) rulesFor(l *Lease) *document.Rules {
	if l.maySplit() {
		return s.rules.Passing()
	}
	return &s.rules
}

// timersPass reports whether the relay lets timers pass a backoff.
func (r *Relay) timersPass() bool {
	return r.cfg.TimersPassBackoff && r.store.rules.Relayed.Has(document.Timers)
}
