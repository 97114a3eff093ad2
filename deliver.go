package mongostore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/runner"
)

// A relay delivers what a lease carries one entry after the other: children first, then events, then
// timers, each kind in the order in which it was committed or is due. One that fails holds back all
// that its execution owes after it.

// Permanent marks an error of a handler as one that no retry can mend: the entry is
// buried at once. ErrExists from a Spawn handler, as CreateChild gives it, is permanent
// by itself. Permanent(nil) is nil.
func Permanent(err error) error { return runner.Permanent(err) }

// RetryAfter says when a handler wants the entry again, in place of the backoff; the
// attempt counts. d of 0 or less is at once. RetryAfter(d, nil) is an error too.
func RetryAfter(d time.Duration, err error) error { return runner.RetryAfter(d, err) }

var errExhausted = errors.New("attempts exhausted")

// delivery is an entry on the way to its handler.
type delivery struct {
	entryKey
	entry Entry
}

// progress is how far the relay has come with the entries of one lease.
type progress struct {
	handled   []document.Key // delivered, and not acked yet
	delivered int
	unburied  *failure // the first entry whose dead letter did not fit the document
}

// failure is an attempt that failed.
type failure struct {
	delivery
	err  error
	took time.Duration
}

// work delivers what a lease carries and hands it over: done, to be retried, or released.
func (r *Relay) work(ctx context.Context, t *turn, done func()) {
	l, inTurn := t.lease, context.WithValue(ctx, turnKey{}, t)
	var p progress
	for i, e := range l.entries() {
		if !r.deliver(inTurn, t, i, e, &p, done) {
			return
		}
	}
	if p.unburied != nil { // the acks make space for the next attempt's letter
		if p.delivered == 0 {
			r.store.reportDamage(&DamagedError{ExecutionID: l.ExecutionID, Field: "dead", Reason: "has no space for a dead letter in a document of 16 MiB; acknowledge the entry or commit a smaller snapshot"})
		}
		r.retry(l, *p.unburied, p.handled, done)
		return
	}
	if next := r.goOn(ctx, t, p.handled); next != nil {
		r.work(ctx, next, done)
		return
	}
	r.complete(l, p.handled, done)
}

// deliver tries the entry at a place in the lease. If the next one must not follow, it ends the
// lease and returns false.
func (r *Relay) deliver(ctx context.Context, t *turn, place int, e Entry, p *progress, done func()) (more bool) {
	key, _ := keyOf(e) // it was read from a document
	l, d := t.lease, delivery{key, e}
	if len(t.unresolved([]document.Key{key.Key})) == 0 {
		return true // an earlier handler has buried or acked it
	}
	if place == 0 && r.patience.Exhausted(d.attempt-1, l.deaths) {
		d.attempt-- // it is not tried this time
		return r.bury(ctx, l, failure{d, errExhausted, 0}, p, done)
	}
	if context.Cause(ctx) != nil {
		r.breakOff(ctx, l, p.handled, done)
		return false
	}
	start := time.Now()
	err := runner.Handle(r.log, e.EntryID(), func() error { return r.handle(ctx, e) })
	took := time.Since(start)
	if err == nil {
		p.handled = append(p.handled, d.Key)
	}
	p.handled = t.unresolved(p.handled)
	switch {
	case err == nil:
		p.delivered++
		r.counted.Add(1)
		r.observe("delivered", d, took, nil)
		return place == l.size()-1 || r.ackEarly(ctx, l, d, p, done)
	case context.Cause(ctx) != nil:
		r.breakOff(ctx, l, p.handled, done)
	case isPermanent(e, err) || r.patience.GivesUp(d.attempt, r.failing(l, place)):
		return r.bury(ctx, l, failure{d, err, took}, p, done)
	default:
		r.retry(l, failure{d, err, took}, p.handled, done)
	}
	return false
}

// How often a relay goes on under one lease, and for how long, before it is somebody else's turn.
const (
	mostRounds  = 20
	longestTurn = 1.0 // seconds of the store's clock: if that was moved, the lease may have ended
)

// goOn gives a turn for what an execution owes since its handlers have committed to it, if they consumed
// all that the lease carried: a workflow with an event between its steps need not be claimed for each.
// Nil: hand the lease over.
func (r *Relay) goOn(ctx context.Context, t *turn, handled []document.Key) *turn {
	l := t.lease
	if t.rounds == mostRounds || r.store.now() > t.began+longestTurn || l.Attempt > 1 || context.Cause(ctx) != nil {
		return nil
	}
	woken := r.runner.Rewoken(l.ExecutionID)
	if woken == 0 {
		return nil
	}
	next, left := t.follow(woken)
	if next == nil {
		next = r.readOn(ctx, t, handled)
	}
	if next == nil {
		r.runner.Wake(l.ExecutionID) // it is looked at again when it is let go
		return nil
	}
	next.single = l.single
	r.claimed(next)
	return &turn{store: r.store, lease: next, rounds: t.rounds + 1, began: t.began, left: left}
}

// readOn reads what an execution owes by now, if nothing of it was handled.
func (r *Relay) readOn(ctx context.Context, t *turn, handled []document.Key) *Lease {
	now := r.store.now()
	docs, err := r.store.readDurable(ctx, document.Undisturbed(t.lease.ExecutionID, t.lease.Token), t.durable())
	if err != nil || len(docs) != 1 || document.StillOwes(docs[0], handled) {
		return nil
	}
	next, misfits := r.store.lease(t.lease.ExecutionID, docs[0], now)
	if len(misfits) > 0 || next.size() == 0 || document.AckedTimerPaths(docs[0], keysOf(next.entries())) {
		return nil // a timer that was armed after an ack can only be acked under the next lease
	}
	return next
}

// failing is for how long the handler of the entry at a place in l has returned errors. Only of the
// first one is it known whether it was tried before.
func (r *Relay) failing(l *Lease, place int) time.Duration {
	if place > 0 || l.failingSince.IsZero() {
		return 0
	}
	return document.Time(r.store.now()).Sub(l.failingSince)
}

func (r *Relay) handle(ctx context.Context, e Entry) error {
	switch e := e.(type) {
	case SpawnEntry:
		return r.handlers.Spawn(ctx, e)
	case OutboxEntry:
		return r.handlers.Outbox(ctx, e)
	case Timer:
		return r.handlers.Timer(ctx, e)
	}
	return Permanent(fmt.Errorf("no handler for a %T", e))
}

func isPermanent(e Entry, err error) bool {
	_, spawns := e.(SpawnEntry)
	return runner.IsPermanent(err) || spawns && errors.Is(err, ErrExists) && !runner.WantsPause(err)
}

// ackEarly acks one entry and keeps the lease, if attempts count against the first entry: if a later
// entry kills the process, this one must not pay for it.
func (r *Relay) ackEarly(ctx context.Context, l *Lease, d delivery, p *progress, done func()) (ok bool) {
	if r.patience.Counted(l.Attempt-1, l.deaths) == 0 || len(p.handled) == 0 {
		return true
	}
	ctx = context.WithoutCancel(ctx)
	var err error
	if d.Kind == document.Timers {
		err = r.store.deleteTimer(ctx, d.entryKey)
	} else {
		err = r.store.ack(ctx, d.Kind, d.entryKey)
	}
	if p.handled = nil; err != nil {
		r.gaveUp(l, err)
		done()
	}
	return err == nil
}

// bury gives up one entry and keeps the lease.
func (r *Relay) bury(ctx context.Context, l *Lease, f failure, p *progress, done func()) (ok bool) {
	err := r.store.bury(context.WithoutCancel(ctx), f.entryKey, f.err, true)
	switch {
	case isFull(err):
		p.unburied = cmp.Or(p.unburied, &f)
	case err != nil:
		r.gaveUp(l, err)
		done()
		return false
	default:
		r.store.cfg.Logger.Warn("mongostore: an entry is buried", "entry", f.entry.EntryID(), "attempt", f.attempt, "error", f.err)
		r.observe("buried", f.delivery, f.took, f.err)
	}
	return true
}

// complete hands l over when all that it carries is delivered or buried.
func (r *Relay) complete(l *Lease, handled []document.Key, done func()) {
	whole := len(handled) == l.size()
	r.finish(l, handover{acked: handled, lease: document.NoLease, whole: whole && canBeWhole(l)}, done, func() {
		if l.more {
			r.runner.Wake(l.ExecutionID)
		}
	})
}

// retry keeps back the entry and all that its execution owes after it.
func (r *Relay) retry(l *Lease, f failure, handled []document.Key, done func()) {
	after := r.patience.Pause(r.log, f.attempt, f.err)
	r.finish(l, r.store.retried(r.store.now(), after, f.err, handled, []document.Key{f.Key}), done, func() {
		r.log.Info("mongostore: a delivery failed", "entry", f.entry.EntryID(), "attempt", f.attempt, "again_in", after, "error", f.err)
		r.observe("retried", f.delivery, f.took, f.err)
		r.wakeAt("", r.store.now()+after.Seconds())
	})
}

// breakOff ends the work on a lease that cannot be trusted any more, or that has to stop. What was
// handled is acked and the rest is as if never claimed, if the token still holds: a lease that was
// only distrusted need not run out.
func (r *Relay) breakOff(ctx context.Context, l *Lease, handled []document.Key, done func()) {
	if !errors.Is(context.Cause(ctx), runner.ErrStopped) {
		r.gaveUp(l, ErrLeaseLost)
	}
	h := handover{acked: handled, lease: r.store.rules.Released(r.store.now())}
	r.finisher.finish(l, h, func(error) { done() })
}

// finish hands l over in the background, and then calls handedOver if it went well, and done in any
// case.
func (r *Relay) finish(l *Lease, h handover, done, handedOver func()) {
	r.finisher.finish(l, h, func(err error) {
		defer done()
		if err != nil {
			r.gaveUp(l, err)
			return
		}
		handedOver()
	})
}

// gaveUp is the end of a lease that could not be handed over: it runs out by itself.
func (r *Relay) gaveUp(l *Lease, err error) {
	r.store.cfg.Logger.Warn("mongostore: a lease is given up", "execution", l.ExecutionID, "error", err)
	r.emit(RelayEvent{What: "lease_lost", Key: l.ExecutionID, Attempt: l.Attempt, Err: err})
}

func (r *Relay) claimed(l *Lease) {
	if l.deaths > 0 {
		r.log.Info("mongostore: the work of a process that died or hangs is taken over", "execution", l.ExecutionID, "attempt", l.Attempt, "since", l.stuckSince)
	}
	for _, e := range l.entries() {
		key, _ := keyOf(e)
		r.observe("claimed", delivery{key, e}, 0, nil)
	}
}

func (r *Relay) observe(what string, d delivery, took time.Duration, err error) {
	r.emit(RelayEvent{What: what, ID: d.entry.EntryID(), Handler: d.Kind.Name(), Key: d.execution, Attempt: d.attempt, Duration: took, Err: err})
}

// emit tells Observe, which is the user's code.
func (r *Relay) emit(event RelayEvent) {
	runner.Guarded(r.log, "RelayConfig.Observe", func() { r.cfg.Observe(event) })
}
