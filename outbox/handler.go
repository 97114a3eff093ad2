package outbox

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/texts"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// The methods in this file let package runner claim, renew, release and process a subscription's deliveries.

const (
	maxFinishBatchSize             = 100                     // deliveries that the bus completes or dead-letters per command
	leaseMarginAfterHandlerTimeout = 2500 * time.Millisecond // how long a lease must outlast a transactional handler's timeout

	leaseReleaseTimeout = 4 * time.Second // limits the write that releases a delivery whose handler was canceled

	// If a claim reaches its limit and returns at least this many deliveries, the server is the bottleneck of the bus. If
	// the handlers were the bottleneck, the bus would ask for fewer deliveries at a time.
	minClaimSizeOfBacklog = 100
)

var (
	errAttemptsExhausted = errors.New("attempts exhausted")
	errHandlerNotStarted = errors.New("handler not started: the bus is stopping or the lease was lost")
)

// ClaimLeases leases due deliveries of this subscription for the runner.
func (sub *subscription) ClaimLeases(ctx context.Context, demand runner.Demand) (ds []*Delivery, more bool, err error) {
	opts := ClaimOptions{Handlers: []string{sub.handlerID}, Limit: demand.Limit, LeaseFor: sub.bus.cfg.LeaseFor}
	ds, more, err = sub.bus.store.claim(ctx, opts, claimDemand{firstAttemptsOnly: demand.FirstAttempts, exhaustive: demand.Exhaustive})
	sub.claimedDeliveryCount.Add(int64(len(ds)))
	if more && len(ds) >= minClaimSizeOfBacklog {
		sub.bus.store.pool.RecordBacklog()
	}
	for _, d := range ds {
		sub.reportClaimed(d)
	}
	return ds, more, err
}

func (sub *subscription) reportClaimed(d *Delivery) {
	if d.claimedFromExpiredLease {
		sub.bus.rateLimitedLog.Info("outbox: took over expired lease from a crashed or hung process",
			"delivery", d.ID, "attempt", d.Attempt, "since", d.StuckSince)
	}
	sub.bus.notifyObserver("claimed", d, 0, nil)
}

// ClaimOne ignores the requested ID and calls ClaimLeases, because per-key ordering decides which delivery is next.
func (sub *subscription) ClaimOne(ctx context.Context, _ string, demand runner.Demand) ([]*Delivery, error) {
	ds, _, err := sub.ClaimLeases(ctx, demand)
	return ds, err
}

// Extend renews the given leases and returns those that were lost. It skips deliveries whose handler is
// running in a transaction, because the renewal would conflict with that transaction.
func (sub *subscription) Extend(ctx context.Context, held []*Delivery) (lost []*Delivery, err error) {
	done := make(chan struct{})
	defer close(done)
	sub.mu.Lock()
	var copies []*Delivery // renew copies, because a worker may be using the originals concurrently
	original := make(map[*Delivery]*Delivery)
	for _, d := range held {
		if !sub.deliveriesInTxn[d] {
			c := &Delivery{ID: d.ID, Token: d.Token, Until: d.Until, ref: d.ref}
			copies = append(copies, c)
			original[c] = d
			sub.leaseRenewalsInFlight[d] = append(sub.leaseRenewalsInFlight[d], done)
		}
	}
	sub.mu.Unlock()
	if len(copies) == 0 {
		return nil, runner.ErrNothingSent
	}
	lostCopies, err := sub.bus.store.extendLeases(ctx, copies, sub.bus.cfg.LeaseFor)
	sub.mu.Lock()
	defer sub.mu.Unlock()
	for c, d := range original {
		if c.Until.After(d.Until) {
			d.Until = c.Until
		}
		others := slices.DeleteFunc(sub.leaseRenewalsInFlight[d], func(other chan struct{}) bool { return other == done })
		sub.leaseRenewalsInFlight[d] = others
		if len(others) == 0 {
			delete(sub.leaseRenewalsInFlight, d)
		}
	}
	return mapSlice(lostCopies, func(c *Delivery) *Delivery { return original[c] }), wrapErr("extend leases", err)
}

// ProbeServer implements runner.Source.
func (sub *subscription) ProbeServer(ctx context.Context) error {
	store := sub.bus.store
	_, err := store.updateDeliveries(ctx, store.routing().Barrier(nil)...)
	return err
}

// IsSharded implements runner.Source.
func (sub *subscription) IsSharded() bool { return sub.bus.store.routing().IsSharded() }

// Release makes claimed deliveries whose handler never started pending again, and calls done for each.
func (sub *subscription) Release(ctx context.Context, ds []*Delivery, done func(*Delivery)) {
	var lost []*Delivery
	err := sub.bus.retryOutcomeWrite(ctx, sub.runner.RetryPeriod(), defaultOpTimeout, func(ctx context.Context) (err error) {
		lost, err = sub.bus.store.returnAllToPending(ctx, ds, fieldsToUndoClaim())
		return err
	})
	if err != nil {
		lost = ds
	}
	for _, d := range lost {
		sub.bus.reportLeaseLost(d, cmp.Or(err, leaseLostError(d.ID)))
	}
	for _, d := range ds {
		done(d)
	}
}

// Describe returns the properties of d that the runner needs to schedule it.
func (sub *subscription) Describe(d *Delivery) runner.Item {
	payload, _ := d.Message.Payload.(json.RawMessage)
	item := runner.Item{
		ID: d.ID, Retry: d.Attempt > 1, Crashes: d.consecutiveCrashes, LastAttempt: sub.retryPolicy.Exhausted(d.handlerCallCount+1, d.consecutiveCrashes+1), Bytes: len(payload),
	}
	if item.Retry && d.handlerCallCount == 0 && d.failingSince.IsZero() && !sub.retryPolicy.StoresEveryStart {
		item.Crashes = 1 // an earlier attempt stored no result, so assume that it crashed the process
	}
	if sub.retryPolicy.Exhausted(d.handlerCallCount, d.consecutiveCrashes) {
		item.Crashes = 0 // Work dead-letters the delivery without calling the handler, so the runner need not isolate it
	}
	return item
}

// Notify wakes other processes so that they claim due deliveries.
func (sub *subscription) Notify() { sub.bus.store.notifier.Notify(unixSeconds(sub.bus.store.now())) }

// Work runs the handler, then completes the delivery, schedules a retry, or dead-letters it.
func (sub *subscription) Work(job *runner.Job, d *Delivery) {
	if sub.releaseIfPaused(job, d) {
		return
	}
	if sub.retryPolicy.Exhausted(d.handlerCallCount, d.consecutiveCrashes) {
		d.Attempt-- // the handler does not run, so this claim is not an attempt
		sub.enqueueFinishRequest(job, d, statusDead, errAttemptsExhausted, 0)
		return
	}
	if err := sub.recordHandlerCallStart(job.Context(), d); err != nil {
		if !job.Lost() { // if the job is lost, releaseCanceledDelivery reports the loss
			sub.bus.reportLeaseLost(d, err)
		}
		sub.releaseCanceledDelivery(job, d) // the failed write may have been applied, so undo its counts
		return
	}
	start := time.Now()
	fromHandler, err := sub.callHandler(job, d)
	took := time.Since(start)
	switch {
	case err == nil && sub.opts.Transactional: // the handler's transaction has already completed the delivery
		sub.bus.reportDelivered(d, took)
		job.Done()
	case err == nil:
		sub.enqueueFinishRequest(job, d, statusCompleted, nil, took)
	case !fromHandler && (errors.Is(err, mongostore.ErrLeaseLost) || errors.Is(err, mongostore.ErrUnknownOutcome) && !runner.IsPostponed(err)):
		sub.bus.reportLeaseLost(d, err)
		job.Done()
	case job.Context().Err() != nil, errors.Is(err, errHandlerNotStarted):
		sub.releaseCanceledDelivery(job, d)
	case runner.IsPermanent(err):
		sub.enqueueFinishRequest(job, d, statusDead, err, took)
	default:
		sub.retryOrDeadLetter(job, d, err, took)
	}
}

// recordHandlerCallStart lets the bus detect and dead-letter a message that keeps crashing the process. A
// crashed process cannot write, so the stored crash count is raised before the handler runs, and reset if the
// handler returns an error. By default, the first attempt skips this step to save a write.
//
// Crashes are not counted at claim time, because a claimed delivery may never reach its handler.
func (sub *subscription) recordHandlerCallStart(ctx context.Context, d *Delivery) error {
	d.handlerCallCount++
	d.consecutiveCrashes++
	if d.Attempt <= 1 && !sub.retryPolicy.StoresEveryStart || sub.opts.MaxAttempts < 0 {
		return nil
	}
	detached, release := wait.Detach(ctx)
	defer release()
	start := kv("$set", kv("runs", int64(d.handlerCallCount), "deaths", int64(d.consecutiveCrashes)))
	return mongox.RetryTransient(ctx, sub.runner.RetryPeriod(), func() error { return sub.bus.store.updateLeasedDelivery(detached, d, start) })
}

// callHandler calls the handler. A transactional handler runs in a transaction that also completes the delivery.
// fromHandler is true if err is the handler's own error. A handler can return ErrLeaseLost for some other lease, which the
// caller must not mistake for the loss of this delivery's lease.
func (sub *subscription) callHandler(job *runner.Job, d *Delivery) (fromHandler bool, err error) {
	ctx := job.Context()
	markLongRunning := func(ctx context.Context, since time.Time) error { return sub.bus.store.markLongRunning(ctx, d, since) }
	if sub.opts.Transactional {
		// markLongRunning writes to the delivery, which would cause a write conflict in the handler's transaction.
		markLongRunning = nil
		defer sub.resumeLeaseRenewal(d)
		if err := sub.suspendLeaseRenewal(ctx, d); err != nil {
			return false, err
		}
	}
	defer job.BeginAttempt(d.ID, markLongRunning)()
	handler := func(ctx context.Context) error {
		if !job.MayStart() {
			return errHandlerNotStarted
		}
		return runner.CallHandler(sub.bus.rateLimitedLog, d.ID, func() error { return sub.handlerFunc(ctx, d) })
	}
	err = runner.CallWithTimeout(ctx, "SubscribeOptions.Timeout", sub.opts.Timeout, func(ctx context.Context) (err error) {
		if !sub.opts.Transactional {
			fromHandler = true
			return handler(ctx)
		}
		fromHandler, err = sub.callInTransaction(ctx, d, handler)
		return err
	})
	return fromHandler, err
}

// callInTransaction implements callHandler for a transactional handler. If the handler has succeeded within its timeout,
// but an outage prevents the commit, the delivery is postponed. Counting that as a failed attempt could dead-letter a
// delivery whose handler never failed.
func (sub *subscription) callInTransaction(ctx context.Context, d *Delivery, handler func(context.Context) error) (bool, error) {
	var fromHandler, hasSucceeded bool
	// Unlike Store.Transaction, do not wait for a transaction slot: Concurrency already limits the handler's transactions.
	err := sub.bus.store.transactAndWake(ctx, txnRetries{store: sub.bus.store, holdsWorker: true}, func(ctx context.Context) error {
		err := handler(ctx)
		fromHandler = err != nil
		if fromHandler {
			return err
		}
		isInTime := ctx.Err() == nil
		// If the handler has ignored an error that aborted the transaction, Complete's error is not transient, so the attempt
		// counts. On a sharded cluster, the commit may be the first to fail, which looks like an outage.
		err = sub.bus.store.Complete(ctx, d)
		hasSucceeded = hasSucceeded || isInTime && (err == nil || mongox.IsTransient(err))
		return err
	})
	if hasSucceeded && mongox.IsTransient(err) {
		err = runner.Postpone(lastingConflictRetryDelay, err)
	}
	return fromHandler, err
}

// suspendLeaseRenewal stops renewing d's lease until resumeLeaseRenewal, because a renewal would conflict
// with the handler's transaction. It waits for any renewal in flight. It then extends the lease once if the
// lease could expire before the handler times out.
func (sub *subscription) suspendLeaseRenewal(ctx context.Context, d *Delivery) error {
	sub.mu.Lock()
	sub.deliveriesInTxn[d] = true
	inFlight := slices.Clone(sub.leaseRenewalsInFlight[d])
	sub.mu.Unlock()
	for _, renewal := range inFlight {
		select {
		case <-renewal: // the wait is short: a renewal times out after a quarter of the lease duration
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if need := sub.opts.Timeout + leaseMarginAfterHandlerTimeout; d.Until.Sub(sub.bus.store.now()) < need {
		extend := func() error { return sub.bus.store.Extend(ctx, d, max(need, sub.bus.cfg.LeaseFor)) }
		return mongox.RetryTransient(ctx, sub.runner.RetryPeriod(), extend)
	}
	return nil
}

func (sub *subscription) resumeLeaseRenewal(d *Delivery) {
	sub.mu.Lock()
	defer sub.mu.Unlock()
	delete(sub.deliveriesInTxn, d)
}

// enqueueFinishRequest queues d to be completed or dead-lettered in a background batch.
func (sub *subscription) enqueueFinishRequest(job *runner.Job, d *Delivery, status string, cause error, took time.Duration) {
	f := finishRequest{delivery: d, finalStatus: status, errorText: texts.ErrorText(cause)}
	f.isExhausted = errors.Is(cause, errAttemptsExhausted)
	sub.bus.deliveryOutcomeBatcher.Add(queuedFinishRequest{finishRequest: f, shutdownCtx: job.CleanupContext(), sub: sub, onResult: func(err error) {
		defer job.Done()
		switch {
		case err != nil:
			sub.bus.reportLeaseLost(d, err)
		case status == statusCompleted:
			sub.bus.reportDelivered(d, took)
		default:
			sub.bus.store.cfg.Logger.Warn("outbox: delivery dead-lettered", "delivery", d.ID, "attempt", d.Attempt, "error", cause)
			sub.bus.notifyObserver("buried", d, took, cause)
		}
	}})
}

// retryOrDeadLetter schedules a retry of a failed delivery, or dead-letters it if the retry policy is exhausted.
func (sub *subscription) retryOrDeadLetter(job *runner.Job, d *Delivery, cause error, took time.Duration) {
	now := sub.bus.store.now()
	if d.failingSince.IsZero() {
		d.failingSince = now
		d.pausedBeforeFailing = sub.bus.store.pauses.lastRead()[sub.handlerID].totalUntil(now)
	}
	crashes := 0
	cause = runner.LimitPostponements(&d.postponements, cause)
	// A postponed call is not an attempt, so take it out of both counts. Do not reset the count of earlier crashes. A
	// delivery that crashes the process can leave a transaction open, whose locks cause the next call to be postponed. If
	// that reset the crash count, the count would never reach the limit.
	if runner.IsPostponed(cause) {
		d.handlerCallCount--
		crashes = d.consecutiveCrashes - 1
	} else if sub.shouldGiveUp(job.Context(), d, now) {
		sub.enqueueFinishRequest(job, d, statusDead, cause, took)
		return
	}
	defer job.Done()
	after := sub.retryPolicy.Delay(sub.bus.rateLimitedLog, d.Attempt-d.postponements, cause)
	failing := kv("runs", int64(d.handlerCallCount), "deaths", int64(crashes), "failing_since", d.failingSince)
	var postponed any = "$$REMOVE" // remove a stale count, which older deliveries still have after a requeue
	if d.postponements > 0 {
		postponed = int64(d.postponements)
	}
	var pausedBefore any = "$$REMOVE"
	if d.pausedBeforeFailing > 0 {
		pausedBefore = d.pausedBeforeFailing.Milliseconds()
	}
	failing = append(failing, kv("postponed", postponed, "paused_before_ms", pausedBefore)...)
	write := func(ctx context.Context) error { return sub.bus.store.scheduleRetry(ctx, d, after, cause, failing...) }
	if err := sub.bus.retryOutcomeWrite(job.CleanupContext(), sub.runner.RetryPeriod(), defaultOpTimeout, write); err != nil {
		sub.bus.reportLeaseLost(d, err)
		return
	}
	sub.bus.schedulePoll(unixSeconds(sub.bus.store.now().Add(after)))
	sub.bus.rateLimitedLog.Info("outbox: delivery failed and will be retried", "delivery", d.ID, "attempt", d.Attempt, "again_in", after, "error", cause)
	sub.bus.notifyObserver("retried", d, took, cause)
}

// releaseCanceledDelivery ends the lease of a delivery whose handler was canceled, for example by a shutdown. The attempt
// does not count. Nothing changes if another worker has already claimed the delivery. If the write fails, the lease simply
// expires.
func (sub *subscription) releaseCanceledDelivery(job *runner.Job, d *Delivery) {
	defer job.DoneButDue()
	var period time.Duration // zero means no retries during an outage, which would delay a shutdown
	if job.Lost() {
		period = sub.runner.RetryPeriod()
		sub.bus.reportLeaseLost(d, mongostore.ErrLeaseLost)
	}
	restore := append(fieldsToUndoClaim(), kv("runs", int64(d.handlerCallCount-1), "deaths", int64(d.consecutiveCrashes-1))...)
	_ = sub.bus.retryOutcomeWrite(job.CleanupContext(), period, leaseReleaseTimeout, func(ctx context.Context) error {
		_, err := sub.bus.store.writePendingStatus(ctx, []heldLease{{d, d.ref}}, restore)
		return err
	})
}

// retryOutcomeWrite calls write, which ends leases, and repeats it after transient errors for the given period (see
// mongox.RetryTransient). The timeout applies to each try.
func (b *Bus) retryOutcomeWrite(ctx context.Context, period, timeout time.Duration, write func(context.Context) error) error {
	err := mongox.RetryTransient(ctx, period, func() error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		return write(ctx)
	})
	b.abandonedWrites.Record(err)
	return err
}

// queuedFinishRequest is a delivery that the bus will complete or dead-letter in its next batch.
type queuedFinishRequest struct {
	finishRequest
	shutdownCtx context.Context // done when the bus's shutdown deadline passes
	sub         *subscription
	onResult    func(err error)
}

func finishRequestsOf(batch []queuedFinishRequest) []finishRequest {
	return mapSlice(batch, func(item queuedFinishRequest) finishRequest { return item.finishRequest })
}

// sendFinishBatch completes or dead-letters deliveries in one command. It hands the deliveries that this unblocks to workers, or
// wakes their handlers.
func (b *Bus) sendFinishBatch(batch []queuedFinishRequest) {
	now := b.store.now()
	planned := b.planHandovers(batch, now)
	if len(planned) > 0 {
		b.finishAndHandOver(batch, planned, now)
		return
	}
	reportFinishResults(batch, b.finishWithRetries(batch))
	for _, item := range batch {
		if item.delivery.successorID != "" {
			item.sub.runner.Wake("")
		}
	}
}

func (b *Bus) finishWithRetries(batch []queuedFinishRequest) error {
	last := batch[len(batch)-1]
	return b.retryOutcomeWrite(last.shutdownCtx, last.sub.runner.RetryPeriod(), defaultOpTimeout, func(ctx context.Context) error {
		return b.store.finishDeliveries(ctx, finishRequestsOf(batch))
	})
}

// reportFinishResults passes each delivery its own result. err is the result of the whole batch.
func reportFinishResults(batch []queuedFinishRequest, err error) {
	lostIDs := map[string]bool{}
	if lost, ok := errors.AsType[*mongostore.LeaseLostError](err); ok {
		lostIDs = setOf(lost.IDs)
		err = nil
	}
	for _, item := range batch {
		switch {
		case err != nil:
			item.onResult(wrapErr("finish deliveries", err))
		case lostIDs[item.delivery.ID]:
			item.onResult(leaseLostError(item.delivery.ID))
		default:
			item.onResult(nil)
		}
	}
}

func (b *Bus) reportDelivered(d *Delivery, took time.Duration) {
	b.completedDeliveryCount.Add(1)
	b.notifyObserver("delivered", d, took, nil)
}

// reportLeaseLost logs a lease that was lost or could not be updated, and reports it to BusConfig.Observe.
func (b *Bus) reportLeaseLost(d *Delivery, err error) {
	b.store.cfg.Logger.Warn("outbox: lease was lost or could not be updated; its work will be claimed again", "delivery", d.ID, "error", err)
	b.notifyObserver("lease_lost", d, 0, err)
}

// notifyObserver calls BusConfig.Observe, if set, and recovers from a panic in it.
func (b *Bus) notifyObserver(kind string, d *Delivery, took time.Duration, err error) {
	if b.cfg.Observe == nil {
		return
	}
	event := mongostore.RelayEvent{What: kind, ID: d.ID, Handler: d.Handler, Key: d.Message.Key, Attempt: d.Attempt, Duration: took, Err: err}
	runner.CallGuarded(b.rateLimitedLog, "BusConfig.Observe", func() { b.cfg.Observe(event) })
}
