package mongostore

import (
	"cmp"
	"context"

	"github.com/execstore/mongostore/internal/document"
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
