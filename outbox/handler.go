package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runner"
	"github.com/execstore/mongostore/internal/texts"
	"github.com/execstore/mongostore/internal/wait"
)

// How the bus runs a handler. A subscription is the source from which internal/runner takes
// deliveries, and with which it renews their leases and gives them back.

const (
	finishBatch  = 100                     // deliveries in one command
	transactRoom = 2500 * time.Millisecond // that a lease must last beyond the timeout of a transactional run

	breakOffTimeout = 4 * time.Second // for the release of a cancelled run
)

var (
	errExhausted  = errors.New("attempts exhausted")
	errNotStarted = errors.New("the bus stops, or the lease is lost")
)

// Claim is for the runner.
func (sub *subscription) Claim(ctx context.Context, demand runner.Demand) (ds []*Delivery, more bool, err error) {
	opts := ClaimOptions{Handlers: []string{sub.id}, Limit: demand.Limit, LeaseFor: sub.bus.cfg.LeaseFor}
	ds, more, err = sub.bus.store.claim(ctx, opts, demand.FirstAttempts)
	sub.claims.Add(int64(len(ds)))
	for _, d := range ds {
		if d.inherited {
			sub.bus.log.Info("outbox: the work of a process that died or hangs is taken over", "delivery", d.ID, "attempt", d.Attempt, "since", d.StuckSince)
		}
		sub.bus.observe("claimed", d, 0, nil)
	}
	return ds, more, err
}

// ClaimOne is an ordinary claim, because the lanes decide which delivery is next.
func (sub *subscription) ClaimOne(ctx context.Context, _ string, demand runner.Demand) ([]*Delivery, error) {
	ds, _, err := sub.Claim(ctx, demand)
	return ds, err
}

// Extend is for the runner. It leaves out the deliveries that are in their transaction: to
// renew their leases would conflict with their completion, and enter has made them last.
func (sub *subscription) Extend(ctx context.Context, held []*Delivery) (lost []*Delivery, err error) {
	done := make(chan struct{})
	defer close(done)
	sub.mu.Lock()
	var copies []*Delivery // because a worker may use the original meanwhile
	original := make(map[*Delivery]*Delivery)
	for _, d := range held {
		if !sub.inside[d] {
			c := &Delivery{ID: d.ID, Token: d.Token, Until: d.Until}
			copies, original[c], sub.renewing[d] = append(copies, c), d, done
		}
	}
	sub.mu.Unlock()
	if len(copies) == 0 {
		return nil, nil
	}
	gone, err := sub.bus.store.extend(ctx, copies, sub.bus.cfg.LeaseFor)
	sub.mu.Lock()
	defer sub.mu.Unlock()
	for c, d := range original {
		d.Until = c.Until
		delete(sub.renewing, d)
	}
	return mapped(gone, func(c *Delivery) *Delivery { return original[c] }), wrapErr("extend leases", err)
}

// Release is for the runner.
func (sub *subscription) Release(ctx context.Context, ds []*Delivery, done func(*Delivery)) {
	lost, err := sub.bus.store.putBackAll(ctx, ds, released())
	if err != nil {
		lost = ds
	}
	for _, d := range lost {
		sub.bus.gaveUp(d, cmp.Or(err, leaseLost(d.ID)))
	}
	for _, d := range ds {
		done(d)
	}
}

// Describe is for the runner.
func (sub *subscription) Describe(d *Delivery) runner.Item {
	payload, _ := d.Message.Payload.(json.RawMessage)
	item := runner.Item{
		ID: d.ID, Retry: d.Attempt > 1, Crashes: d.deaths, LastAttempt: sub.patience.Exhausted(d.runs+1, d.deaths+1), Bytes: len(payload),
	}
	if item.Retry && d.runs == 0 {
		item.Crashes = 1 // a crash in the first run is not stored
	}
	return item
}

// Notify is for the runner.
func (sub *subscription) Notify() { sub.bus.store.bell.Ring(seconds(sub.bus.store.now())) }

// Work runs the handler, and then completes the delivery, keeps it back for a while, or buries it.
func (sub *subscription) Work(job *runner.Job, d *Delivery) {
	if sub.patience.Exhausted(d.runs, d.deaths) {
		d.Attempt-- // it is not tried this time
		sub.end(job, d, dead, errExhausted, 0)
		return
	}
	if err := sub.begin(job.Context(), d); err != nil {
		sub.bus.gaveUp(d, err)
		job.Done()
		return
	}
	start := time.Now()
	theirs, err := sub.run(job, d)
	took := time.Since(start)
	switch {
	case err == nil && sub.opts.Transactional: // the transaction has completed it
		sub.bus.delivered(d, took)
		job.Done()
	case err == nil:
		sub.end(job, d, completed, nil, took)
	case !theirs && (errors.Is(err, mongostore.ErrLeaseLost) || errors.Is(err, mongostore.ErrUnknownOutcome)):
		sub.bus.gaveUp(d, err)
		job.Done()
	case job.Context().Err() != nil, errors.Is(err, errNotStarted):
		sub.breakOff(job, d)
	case runner.IsPermanent(err):
		sub.end(job, d, dead, err, took)
	default:
		sub.fail(job, d, err, took)
	}
}

// begin counts a run before it begins, so that a delivery of which processes die is buried in
// the end. Claims do not count, because a process may have died of another delivery while this
// one waited in its queue. A first run is counted only when it fails, and so costs nothing.
func (sub *subscription) begin(ctx context.Context, d *Delivery) error {
	d.runs, d.deaths = d.runs+1, d.deaths+1
	if d.Attempt <= 1 || sub.opts.MaxAttempts < 0 {
		return nil
	}
	ctx, release := wait.Detach(ctx)
	defer release()
	matched, err := sub.bus.store.write(ctx, mongo.NewUpdateOneModel().
		SetFilter(heldBy([]string{d.ID}, d.Token)).SetUpdate(kv("$set", kv("runs", int64(d.runs), "deaths", int64(d.deaths)))))
	if err == nil && matched == 0 {
		err = leaseLost(d.ID)
	}
	return err
}

// run calls the handler, and a transactional one together with the completion. theirs is
// whether the error is the handler's own. Such an error may speak of other leases and writes,
// and says nothing of this delivery.
func (sub *subscription) run(job *runner.Job, d *Delivery) (theirs bool, err error) {
	ctx := job.Context()
	mark := func(ctx context.Context, since time.Time) error { return sub.bus.store.markLongRunning(ctx, d, since) }
	if sub.opts.Transactional {
		mark = nil // its write would conflict with the transaction
		defer sub.leave(d)
		if err := sub.enter(ctx, d); err != nil {
			return false, err
		}
	}
	if sub.opts.Timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, sub.opts.Timeout)
		defer cancel()
	}
	defer job.Attempt(d.ID, mark)()
	handler := func(ctx context.Context) error {
		if !job.MayStart() {
			return errNotStarted
		}
		return runner.Handle(sub.bus.log, d.ID, func() error { return sub.handle(ctx, d) })
	}
	if !sub.opts.Transactional {
		return true, handler(ctx)
	}
	err = sub.bus.store.Transaction(ctx, func(ctx context.Context) error {
		err := handler(ctx)
		if theirs = err != nil; theirs {
			return err
		}
		return sub.bus.store.Complete(ctx, d)
	})
	return theirs, err
}

// enter stops the renewal of a lease until leave is called, and renews it once more if the run
// could outlast it. It waits for a renewal in flight, which would conflict with the transaction.
func (sub *subscription) enter(ctx context.Context, d *Delivery) error {
	sub.mu.Lock()
	sub.inside[d] = true
	inFlight := sub.renewing[d]
	sub.mu.Unlock()
	if inFlight != nil {
		select {
		case <-inFlight: // after an eighth of a lease at most
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if need := sub.opts.Timeout + transactRoom; d.Until.Sub(sub.bus.store.now()) < need {
		return sub.bus.store.Extend(ctx, d, max(need, sub.bus.cfg.LeaseFor))
	}
	return nil
}

func (sub *subscription) leave(d *Delivery) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	delete(sub.inside, d)
}

// end completes or buries a delivery, in the background and together with others.
func (sub *subscription) end(job *runner.Job, d *Delivery, status string, cause error, took time.Duration) {
	f := finish{d: d, status: status, cause: texts.OfError(cause)}
	sub.bus.finisher.Add(finishing{finish: f, ctx: job.Cleanup(), sub: sub, done: func(err error) {
		defer job.Done()
		switch {
		case err != nil:
			sub.bus.gaveUp(d, err)
		case status == completed:
			sub.bus.delivered(d, took)
		default:
			sub.bus.store.cfg.Logger.Warn("outbox: a delivery is buried", "delivery", d.ID, "attempt", d.Attempt, "error", cause)
			sub.bus.observe("buried", d, took, cause)
		}
	}})
}

// fail keeps a delivery back for a while, or buries it when it has failed for too long.
func (sub *subscription) fail(job *runner.Job, d *Delivery, cause error, took time.Duration) {
	now := sub.bus.store.now()
	if d.failingSince.IsZero() {
		d.failingSince = now
	}
	if sub.patience.GivesUp(d.runs, now.Sub(d.failingSince)) {
		sub.end(job, d, dead, cause, took)
		return
	}
	defer job.Done()
	after := sub.patience.Pause(sub.bus.log, d.Attempt, cause)
	ctx, cancel := context.WithTimeout(job.Cleanup(), opTimeout)
	defer cancel()
	failing := kv("runs", int64(d.runs), "deaths", int64(0), "failing_since", d.failingSince)
	if err := sub.bus.store.retry(ctx, d, after, cause, failing...); err != nil {
		sub.bus.gaveUp(d, err)
		return
	}
	sub.bus.hear(seconds(sub.bus.store.now().Add(after)))
	sub.bus.log.Info("outbox: a delivery failed", "delivery", d.ID, "attempt", d.Attempt, "again_in", after, "error", cause)
	sub.bus.observe("retried", d, took, cause)
}

// breakOff ends a run that was cancelled, because the bus stops, or because the lease cannot be
// trusted any more. If its token still holds the delivery, that is as if it was never claimed.
func (sub *subscription) breakOff(job *runner.Job, d *Delivery) {
	defer job.DoneButDue()
	if job.Lost() {
		sub.bus.gaveUp(d, mongostore.ErrLeaseLost)
	}
	ctx, cancel := context.WithTimeout(job.Cleanup(), breakOffTimeout)
	defer cancel()
	asBefore := append(released(), kv("runs", int64(d.runs-1), "deaths", int64(d.deaths-1))...)
	_, _ = sub.bus.store.writePending(ctx, []*Delivery{d}, asBefore) // not read back: after a failure the lease runs out by itself
}

// finishing is one delivery that the bus ends.
type finishing struct {
	finish
	ctx  context.Context // ends when the bus has to return
	sub  *subscription
	done func(err error)
}

// sendFinished ends many deliveries in one command, and wakes the handlers for which it has
// promoted the next ones.
func (b *Bus) sendFinished(batch []finishing) {
	ctx, cancel := context.WithTimeout(batch[len(batch)-1].ctx, opTimeout)
	defer cancel()
	err := b.store.finish(ctx, mapped(batch, func(one finishing) finish { return one.finish }))
	var lost *mongostore.LeaseLostError
	gone := map[string]bool{}
	if errors.As(err, &lost) {
		gone, err = setOf(lost.IDs), nil
	}
	for _, one := range batch {
		switch {
		case err != nil:
			one.done(wrapErr("finish deliveries", err))
		case gone[one.d.ID]:
			one.done(leaseLost(one.d.ID))
		default:
			one.done(nil)
		}
		if one.d.next != "" {
			one.sub.runner.Wake("")
		}
	}
}

func (b *Bus) delivered(d *Delivery, took time.Duration) {
	b.counted.Add(1)
	b.observe("delivered", d, took, nil)
}

// gaveUp tells of a lease that could not be handed over. It runs out by itself.
func (b *Bus) gaveUp(d *Delivery, err error) {
	b.store.cfg.Logger.Warn("outbox: a lease is given up", "delivery", d.ID, "error", err)
	b.observe("lease_lost", d, 0, err)
}

// observe calls Observe, and survives a panic of it.
func (b *Bus) observe(what string, d *Delivery, took time.Duration, err error) {
	if b.cfg.Observe == nil {
		return
	}
	event := mongostore.RelayEvent{What: what, ID: d.ID, Handler: d.Handler, Key: d.Message.Key, Attempt: d.Attempt, Duration: took, Err: err}
	runner.Guarded(b.log, "BusConfig.Observe", func() { b.cfg.Observe(event) })
}
