package mongostore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/wait"
)

// A relay delivers what a lease carries one entry after the other: children first, then events, then
// timers, each kind in the order in which it was committed or is due. One that fails holds back all
// that its execution owes after it, except timers with RelayConfig.TimersPassBackoff.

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

// How often a relay goes on under one lease, and for how long. The end of a turn saves its progress, and
// lets other executions go first.
const (
	mostRounds  = 20
	longestTurn = 1.0 // seconds of the store's clock: if that was moved, the lease may have ended
)

// work delivers what a lease carries and hands it over: done, to be retried, or released.
func (r *Relay) work(t *turn) {
	l, ctx := t.lease, context.WithValue(t.job.Context(), turnKey{}, t)
	var p progress
	for i, e := range l.entries() {
		if i > 0 && r.isOver(t) && p.unburied == nil {
			r.yield(t, p.handled, i)
			return
		}
		if !r.deliver(ctx, t, i, e, &p) {
			return
		}
	}
	if p.unburied != nil { // the acks make space for the next attempt's letter
		if p.delivered == 0 {
			r.store.reportDamage(&DamagedError{ExecutionID: l.ExecutionID, Field: "dead", Reason: "has no space for a dead letter in a document of 16 MiB; acknowledge the entry or commit a smaller snapshot"})
		}
		r.retry(t, *p.unburied, p.handled)
		return
	}
	if next := r.goOn(t, p.handled); next != nil {
		r.work(next)
		return
	}
	r.complete(t, p.handled)
}

// isOver reports whether a turn has had its time. One that may have been reported as long-running has.
func (r *Relay) isOver(t *turn) bool {
	took := r.store.now() - t.began
	return took >= longestTurn || r.cfg.StuckAfter > 0 && took >= r.cfg.StuckAfter.Seconds()
}

// deliver tries the entry at a place in the lease. If the next one must not follow, it ends the
// lease and returns false.
func (r *Relay) deliver(ctx context.Context, t *turn, place int, e Entry, p *progress) (more bool) {
	key, _ := keyOf(e) // it was read from a document
	l, d := t.lease, delivery{key, e}
	if len(t.unresolved([]document.Key{key.Key})) == 0 {
		return true // an earlier handler has buried or acked it
	}
	if place == 0 && r.patience.Exhausted(l.charged(), l.deaths) {
		d.attempt-- // it is not tried this time
		return r.bury(t, failure{d, errExhausted, 0}, p)
	}
	if !r.start(t, p) {
		return false
	}
	start := time.Now()
	err := r.attempt(ctx, t, e, p.handled)
	took := time.Since(start)
	if err == nil {
		p.handled = append(p.handled, d.Key)
	}
	p.handled = t.unresolved(p.handled)
	attempts := 1
	if place == 0 {
		attempts += l.charged()
	}
	switch {
	case err == nil:
		p.delivered++
		r.counted.Add(1)
		r.observe("delivered", d, took, nil)
		return place == l.size()-1 || r.ackEarly(t, d, p)
	case ctx.Err() != nil:
		r.breakOff(t, p.handled)
	case isPermanent(e, err) || r.patience.GivesUp(attempts, r.failing(l, place)):
		return r.bury(t, failure{d, err, took}, p)
	default:
		r.retry(t, failure{d, err, took}, p.handled)
	}
	return false
}

// start reports whether a handler may be called, and ends the lease if not. After a crash it first stores
// that the lease has started, so that the next crash counts.
func (r *Relay) start(t *turn, p *progress) bool {
	if l := t.lease; l.crashed && l.queued && t.job.MayStart() {
		l.queued = false
		if !r.write(t, func(ctx context.Context) error { return r.store.markStarted(ctx, l) }) {
			return false
		}
	}
	if !t.job.MayStart() {
		r.breakOff(t, p.handled)
		return false
	}
	return true
}

func (s *Store) markStarted(ctx context.Context, l *Lease) error {
	matched, err := s.updateTwice(ctx, document.HeldBy(l.ExecutionID, l.Token), document.Started)
	if err == nil && matched == 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	return wrapErr("start the lease of", l.ExecutionID, err)
}

// attempt calls the handler of an entry. handled are those before it that are not acked yet.
func (r *Relay) attempt(ctx context.Context, t *turn, e Entry, handled []document.Key) error {
	if r.cfg.HandlerTimeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, r.cfg.HandlerTimeout)
		defer cancel()
	}
	id, handled := e.EntryID(), slices.Clone(handled)
	defer t.job.Attempt(id, func(ctx context.Context, since time.Time) error {
		return r.store.markLongRunning(ctx, t.lease, t.unresolved(handled), since)
	})()
	return runner.Handle(r.log, id, func() error { return r.handle(ctx, e) })
}

// goOn gives a turn for what an execution owes since its handlers have committed to it, if they consumed
// all that the lease carried: a workflow with an event between its steps need not be claimed for each.
// Nil: hand the lease over.
func (r *Relay) goOn(t *turn, handled []document.Key) *turn {
	l := t.lease
	if t.rounds == mostRounds || r.isOver(t) || l.Attempt > 1 || l.crashed || l.split || !t.job.MayStart() {
		return nil
	}
	woken := r.runner.Rewoken(l.ExecutionID)
	if woken == 0 {
		return nil
	}
	next, left := t.follow(woken)
	if next == nil {
		next = r.readOn(t.job.Context(), t, handled)
	}
	if next == nil || !r.serves(next.DefinitionID) {
		r.runner.Wake(l.ExecutionID) // it is looked at again when it is let go
		return nil
	}
	next.single = l.single
	r.claimed(next)
	return &turn{store: r.store, job: t.job, lease: next, rounds: t.rounds + 1, began: t.began, left: left}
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

// ackEarly acks one entry and keeps the lease, after a crash or if attempts count against the first entry:
// if a later entry kills the process, this one must not pay for it.
func (r *Relay) ackEarly(t *turn, d delivery, p *progress) (ok bool) {
	l := t.lease
	if !l.crashed && r.patience.Counted(l.charged(), l.deaths) == 0 || len(p.handled) == 0 || !t.job.MayStart() {
		return true
	}
	ok = r.write(t, func(ctx context.Context) error {
		if d.Kind == document.Timers {
			return r.store.deleteTimer(ctx, d.entryKey)
		}
		return r.store.ack(ctx, d.Kind, d.entryKey)
	})
	p.handled = nil
	return ok
}

// bury gives up one entry and keeps the lease.
func (r *Relay) bury(t *turn, f failure, p *progress) (ok bool) {
	return r.write(t, func(ctx context.Context) error {
		err := r.store.bury(ctx, f.entryKey, f.err, true)
		if isFull(err) {
			p.unburied = cmp.Or(p.unburied, &f)
			return nil
		}
		if err == nil {
			r.store.cfg.Logger.Warn("mongostore: an entry is buried", "entry", f.entry.EntryID(), "attempt", f.attempt, "error", f.err)
			r.observe("buried", f.delivery, f.took, f.err)
		}
		return err
	})
}

// write does a write in the middle of a turn, and gives the lease up if that fails.
func (r *Relay) write(t *turn, write func(context.Context) error) (ok bool) {
	ctx, release := wait.Detach(t.job.Context())
	defer release()
	err := write(ctx)
	if err != nil {
		r.gaveUp(t.lease, err)
		t.job.Done()
	}
	return err == nil
}

// The ways in which a relay's turn on an execution ends its lease.

// complete hands the lease over when all that it carries is delivered or buried.
func (r *Relay) complete(t *turn, handled []document.Key) {
	l := t.lease
	whole := len(handled) == l.size()
	r.finish(t, handover{acked: handled, lease: document.NoLease, whole: whole && canBeWhole(l)}, func() {
		if l.more {
			r.runner.Wake(l.ExecutionID)
		}
	})
}

// yield ends a turn that has run out of time after some entries.
func (r *Relay) yield(t *turn, handled []document.Key, entries int) {
	rest := keysOf(t.lease.entries()[entries:])
	h := handover{acked: handled, lease: document.Yielded(r.store.now(), entries, rest), compact: document.NoLease}
	r.finish(t, h, func() { r.runner.Wake(t.lease.ExecutionID) })
}

// retry keeps back the entry and all that its execution owes after it.
func (r *Relay) retry(t *turn, f failure, handled []document.Key) {
	after := r.patience.Pause(r.log, f.attempt, f.err)
	backOff := retried
	if r.timersPass() && f.Kind != document.Timers && !t.lease.compact { // a compact lease cannot be split, so the event would be retried at once
		backOff = retriedPassable
	}
	r.finish(t, backOff(r.store.rulesFor(t.lease), r.store.now(), after, f.err, handled, []document.Key{f.Key}), func() {
		r.log.Info("mongostore: a delivery failed", "entry", f.entry.EntryID(), "attempt", f.attempt, "again_in", after, "error", f.err)
		r.observe("retried", f.delivery, f.took, f.err)
		r.wakeAt("", r.store.now()+after.Seconds())
	})
}

// breakOff ends the work on a lease that cannot be trusted any more, or that has to stop. What was
// handled is acked and the rest is as if never claimed, if the token still holds: a lease that was
// only distrusted need not run out.
func (r *Relay) breakOff(t *turn, handled []document.Key) {
	if t.job.Lost() {
		r.gaveUp(t.lease, ErrLeaseLost)
	}
	r.finisher.finish(t.job.Cleanup(), t.lease, released(r.store.rulesFor(t.lease), r.store.now(), handled), func(error) { t.job.DoneButDue() })
}

// finish hands the lease over in the background, and then calls handedOver if it went well.
func (r *Relay) finish(t *turn, h handover, handedOver func()) {
	r.finisher.finish(t.job.Cleanup(), t.lease, h, func(err error) {
		defer t.job.Done()
		if err != nil {
			r.gaveUp(t.lease, err)
			return
		}
		handedOver()
		if definition := t.latestDefinition(); !r.serves(definition) {
			r.store.wakeRelays(t.lease.ExecutionID, &definition, r.store.now())
		}
		if t.lease.split || h.splits && !t.lease.untimed { // only the document knows which entry is due next, and when
			r.runner.WakeAt(time.Now())
		}
	})
}

// What a relay reports to the log and to RelayConfig.Observe.

// gaveUp is the end of a lease that could not be handed over: it runs out by itself.
func (r *Relay) gaveUp(l *Lease, err error) {
	r.store.cfg.Logger.Warn("mongostore: a lease is given up", "execution", l.ExecutionID, "error", err)
	r.emit(RelayEvent{What: "lease_lost", Key: l.ExecutionID, Attempt: l.Attempt, Err: err})
}

func (r *Relay) claimed(l *Lease) {
	if l.crashed {
		r.log.Info("mongostore: the work of a process that died or hangs is taken over", "execution", l.ExecutionID, "attempt", l.Attempt, "since", l.stuckSince)
	}
	if r.cfg.Observe == nil {
		return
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
	if r.cfg.Observe != nil {
		runner.Guarded(r.log, "RelayConfig.Observe", func() { r.cfg.Observe(event) })
	}
}

// markLongRunning records that the attempt running under l began at since, for Stuck, Inspect and Stats.
// It acks handled, the entries delivered earlier under l, so that the running entry becomes the first.
// It is idempotent, and reads only l.ExecutionID and l.Token, so it may run concurrently with the handler.
//
// The marker lasts as long as the lease. When the attempt returns, the caller must therefore end the
// lease rather than start another entry under it.
//
// Returns ErrLeaseLost, and nothing is changed, if the token does not hold the lease.
func (s *Store) markLongRunning(ctx context.Context, l *Lease, handled []document.Key, since time.Time) error {
	ctx, cancel := s.bounded(outside(ctx))
	defer cancel()
	held, began := document.HeldBy(l.ExecutionID, l.Token), document.Seconds(since)
	res, err := s.executions.UpdateOne(ctx, held, document.MarkLongRunning(handled, began, false))
	if isFull(err) {
		res, err = s.executions.UpdateOne(ctx, held, document.MarkLongRunning(handled, began, true))
	}
	if err == nil && res.MatchedCount == 0 {
		err = &LeaseLostError{IDs: []string{l.ExecutionID}}
	}
	return wrapErr("record a long-running attempt of", l.ExecutionID, err)
}
