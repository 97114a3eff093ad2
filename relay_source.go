package mongostore

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/storage/scanbound"
)

type relayLeaseSource struct{ *Relay }

func (r relayLeaseSource) claimParams() (document.ClaimParams, error) {
	_, err := r.store.computeLeaseExpiry("RelayConfig.LeaseFor", r.cfg.LeaseFor)
	return document.ClaimParams{
		LeaseFor: r.cfg.LeaseFor, Definitions: r.cfg.Definitions, IDs: r.idRange(), Relay: true, TimersPass: r.deliversTimersDuringBackoff(),
		Queued: r.retryPolicy.StoresEveryStart, // a crash then counts as an attempt only after startAttempt has stored the start
	}, err
}

func (r relayLeaseSource) ClaimLeases(ctx context.Context, d runner.Demand) (leases []*Lease, more bool, err error) {
	c := &claimRequest{
		maxLeases: d.Limit, reserveWorkers: d.Reserve, firstAttemptsOnly: d.FirstAttempts,
		queuePosition: &r.queuePositions.all, bound: &r.bound, isExhaustive: d.Exhaustive,
	}
	c.raisedMaxLeasesIfDocLocked = max(d.Limit, min(cmp.Or(r.cfg.Batch, defaultClaimLimit), defaultClaimLimit))
	if d.FirstAttempts {
		c.queuePosition = &r.queuePositions.firstAttempts
	}
	if c.params, err = r.claimParams(); err != nil {
		return nil, false, err
	}
	c.floor = document.Seconds(r.bound.BeginScan(r.store.systemTime(), r.store.cfg.Clock.Now()))
	leases, err = r.store.claimWithRetry(withoutSession(ctx), c)
	r.scheduleClaimBelowBound(c, d.IsDrain)
	if c.skippedShard {
		r.rateLimitedLog.Warn("mongostore: a shard did not answer in time; delivering the work on the other shards", "collection", r.store.executions.Name())
	}
	for _, l := range leases {
		r.reportClaimed(l)
	}
	return leases, c.moreExecutionsDue, wrapDriverError("claim", "", err)
}

// scheduleClaimBelowBound ensures that a later claim reads the executions that the claim c has omitted. A busy relay
// omits those that were due before r.bound; see package scanbound.
func (r *Relay) scheduleClaimBelowBound(c *claimRequest, isDrain bool) {
	from, expiresAt := r.bound.Current()
	switch usedBound := c.floor > 0; {
	case usedBound && isDrain && !c.moreExecutionsDue: // Drain does not poll, so it must claim again at once
		r.bound.Reset()
		c.moreExecutionsDue = true
	case usedBound:
		r.runner.WakeAt(time.Now().Add(expiresAt.Sub(r.store.systemTime())))
	case !from.IsZero(): // c has set a new bound, which a slow claim can outlast. Wait from now, or polls would run without a pause
		r.runner.WakeAt(time.Now().Add(scanbound.Lifetime))
	}
}

func (r relayLeaseSource) ClaimOne(ctx context.Context, id string, d runner.Demand) ([]*Lease, error) {
	// A timed-out claim of this store may have left a lease on the execution. claimExecution would take it over once it has
	// expired, and count a crash. ClaimLeases reads the document first, so it recognizes the token and releases that lease.
	// It also parks a run of a paused workflow.
	paused, _ := r.store.flow.pauses.latest()
	if len(paused) > 0 || r.store.claims.timedOutClaims.containsExecution(id) {
		leases, _, err := r.ClaimLeases(ctx, d)
		return leases, err
	}
	params, err := r.claimParams()
	if err != nil {
		return nil, err
	}
	params.Queued = !d.Reserve(1) || params.Queued
	l, err := r.store.claimExecution(withoutSession(ctx), id, params)
	if err != nil || l == nil {
		return nil, wrapDriverError("claim", id, err)
	}
	r.reportClaimed(l)
	return []*Lease{l}, nil
}

func (r relayLeaseSource) Extend(ctx context.Context, held []*Lease) (lost []*Lease, err error) {
	until, err := r.store.computeLeaseExpiry("RelayConfig.LeaseFor", r.cfg.LeaseFor)
	if err != nil {
		return nil, err
	}
	lost, err = r.store.extendLeases(ctx, held, until)
	return lost, wrapDriverError("extend leases", "", err)
}

func (r relayLeaseSource) ProbeServer(ctx context.Context) error { return r.store.probeServer(ctx) }

func (r relayLeaseSource) IsSharded() bool { return r.store.isSharded() }

func (r relayLeaseSource) Work(job *runner.Job, l *Lease) {
	sc := &leaseScope{store: r.store, schedulerJob: job, lease: l, startedAt: r.store.now()}
	r.bound.CountLeases(1)
	if l.handover != nil {
		sc.executionAfterLastCommit = l.handover.executionForUpdate()
		r.reportClaimed(l) // reported by the worker, so that RelayConfig.Observe does not run inside the caller's Commit
	}
	r.deliverLease(sc)
}

// Release frees the leases asynchronously, so that one locked execution does not delay the others.
func (r relayLeaseSource) Release(ctx context.Context, leases []*Lease, done func(*Lease)) {
	now := r.store.now()
	plain := newReleaseUpdate(&r.store.documentRules, now, nil)
	for _, l := range leases {
		finishUpdate := plain
		if l.mightRetryTimersApartFromEvents() {
			finishUpdate = newReleaseUpdate(r.store.documentRulesForFinishingLease(l), now, nil)
		}
		r.leaseFinisher.enqueueFinish(ctx, l, finishUpdate, func(err error) {
			if err != nil {
				r.reportLeaseLost(l, err)
			}
			r.bound.Reset() // a released execution keeps its old due time, which a bounded claim could omit
			done(l)
		})
	}
}

func (r relayLeaseSource) Describe(l *Lease) runner.Item {
	item := runner.Item{ID: l.ExecutionID, Retry: l.Attempt > 1, LastAttempt: r.retryPolicy.Exhausted(l.earlierAttemptsThatRanHandler()+1, l.consecutiveCrashes+1)}
	// An entry with no attempts left is dead-lettered without running, so its earlier crashes do not matter.
	if l.previousLeaseExpired && !r.retryPolicy.Exhausted(l.earlierAttemptsThatRanHandler(), l.consecutiveCrashes) {
		item.Crashes = max(l.consecutiveCrashes, 1)
	}
	// Add up the payload bytes that the lease keeps in memory. Timers have no payload. But if a timer fires
	// ahead of entries that wait for a retry, its lease keeps them for PassedEntries, so count those.
	if l.entriesInBackoffBypassedByTimer != nil {
		l = l.entriesInBackoffBypassedByTimer
	}
	for _, e := range l.Outbox {
		item.Bytes += len(e.Event)
	}
	for _, e := range l.Spawns {
		item.Bytes += len(e.Input)
	}
	return item
}

func (r relayLeaseSource) Notify() { r.store.notifier.Notify(r.store.now()) }

func (r *Relay) deliversTimersDuringBackoff() bool {
	return r.cfg.TimersPassBackoff && r.store.documentRules.Relayed.Has(document.Timers)
}

func (r *Relay) idRange() document.IDRange { return document.IDRange(r.cfg.IDRange) }

func (r *Relay) servesDefinition(definition string) bool {
	return (len(r.cfg.Definitions) == 0 || slices.Contains(r.cfg.Definitions, definition)) && !r.store.flow.pauses.includes(definition)
}
