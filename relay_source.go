package mongostore

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/runner"
)

// relaySource is the Relay as the runner sees it.
type relaySource struct{ *Relay }

func (r relaySource) terms() (document.Terms, error) {
	until, err := r.store.leaseEnd("RelayConfig.LeaseFor", r.cfg.LeaseFor)
	return document.Terms{Until: until, Definitions: r.cfg.Definitions, Relay: true, TimersPass: r.timersPass()}, err
}

func (r relaySource) Claim(ctx context.Context, d runner.Demand) (leases []*Lease, more bool, err error) {
	c := &claim{limit: d.Limit, idle: d.Idle, firstAttempts: d.FirstAttempts, place: &r.places.all}
	c.limitAfterLock = max(d.Limit, min(cmp.Or(r.cfg.Batch, defaultClaim), defaultClaim))
	if d.FirstAttempts {
		c.place = &r.places.firstAttempts
	}
	if c.terms, err = r.terms(); err != nil {
		return nil, false, err
	}
	leases, err = r.store.claim(outside(ctx), c)
	for _, l := range leases {
		r.claimed(l)
	}
	return leases, c.more, wrapErr("claim", "", err)
}

func (r relaySource) ClaimOne(ctx context.Context, id string, d runner.Demand) ([]*Lease, error) {
	terms, err := r.terms()
	if err != nil {
		return nil, err
	}
	terms.Queued = d.Idle == 0
	l, err := r.store.claimOne(outside(ctx), id, terms)
	if err != nil || l == nil {
		return nil, wrapErr("claim", id, err)
	}
	r.claimed(l)
	return []*Lease{l}, nil
}

func (r relaySource) Extend(ctx context.Context, held []*Lease) (lost []*Lease, err error) {
	terms, err := r.terms()
	if err != nil {
		return nil, err
	}
	lost, err = r.store.extend(ctx, held, terms.Until)
	return lost, wrapErr("extend leases", "", err)
}

func (r relaySource) Work(job *runner.Job, l *Lease) {
	r.work(&turn{store: r.store, job: job, lease: l, began: r.store.now()})
}

// Release uses the finisher, which does not let one locked execution delay the others.
func (r relaySource) Release(ctx context.Context, leases []*Lease, done func(*Lease)) {
	now := r.store.now()
	plain := released(&r.store.rules, now, nil)
	for _, l := range leases {
		h := plain
		if l.maySplit() {
			h = released(r.store.rulesFor(l), now, nil)
		}
		r.finisher.finish(ctx, l, h, func(err error) {
			if err != nil {
				r.gaveUp(l, err)
			}
			done(l)
		})
	}
}

func (r relaySource) Describe(l *Lease) runner.Item {
	item := runner.Item{ID: l.ExecutionID, Retry: l.Attempt > 1, LastAttempt: r.patience.Exhausted(l.charged()+1, l.deaths+1)}
	if l.crashed && !r.patience.Exhausted(l.charged(), l.deaths) { // else it is buried without a handler
		item.Crashes = max(l.deaths, 1)
	}
	if l.passed != nil {
		l = l.passed // a timer has no payload
	}
	for _, e := range l.Outbox {
		item.Bytes += len(e.Event)
	}
	for _, e := range l.Spawns {
		item.Bytes += len(e.Input)
	}
	return item
}

func (r relaySource) Notify() { r.store.bell.Ring(r.store.now()) }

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

// maxDefinitions keeps a claim within the number of index scans that the server merges without sorting.
const maxDefinitions = 100

const needsIndex = "needs Config.ClaimByDefinition, with which Setup creates its index"

// validDefinition checks a filter for one definition; empty is no filter.
func (s *Store) validDefinition(field, id string) error {
	if id != "" && !s.cfg.ClaimByDefinition {
		return invalid(field, needsIndex)
	}
	return optionalText(field, id)
}

// validDefinitions checks a definition filter, and returns a copy.
func (s *Store) validDefinitions(field string, definitions []string) ([]string, error) {
	switch {
	case len(definitions) == 0:
		return nil, nil
	case !s.cfg.ClaimByDefinition:
		return nil, invalid(field, needsIndex)
	case len(definitions) > maxDefinitions:
		return nil, invalid(field, fmt.Sprintf("has more than %d definitions", maxDefinitions))
	}
	for i, id := range definitions {
		if err := optionalText("", id); err != nil {
			return nil, atIndex(field, i, err)
		}
	}
	return slices.Clone(definitions), nil
}

// indexes are those that the store's Config needs on the executions.
func (s *Store) indexes() []indexes.Spec {
	if !s.cfg.ClaimByDefinition {
		return indexes.Executions
	}
	return append(slices.Clip(indexes.Executions), indexes.Spec{Name: "definition_due_at", Keys: document.ByDefinition, Only: "due_at"})
}

// DefinitionID returns the Header.DefinitionID of the execution whose entry a relay's handler was called
// with, given that handler's ctx; for a spawn that is the parent's. It is empty for any other ctx.
func DefinitionID(ctx context.Context) string {
	if t, _ := ctx.Value(turnKey{}).(*turn); t != nil {
		return t.lease.DefinitionID
	}
	return ""
}

// serves reports whether the relay delivers for a definition.
func (r *Relay) serves(definition string) bool {
	return len(r.cfg.Definitions) == 0 || slices.Contains(r.cfg.Definitions, definition)
}
