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

type relayLeaseSource struct{ *Relay }

func (r relayLeaseSource) claimParams() (document.ClaimParams, error) {
	until, err := r.store.computeLeaseExpiry("RelayConfig.LeaseFor", r.cfg.LeaseFor)
	return document.ClaimParams{Until: until, Definitions: r.cfg.Definitions, IDs: r.idRange(), Relay: true, TimersPass: r.deliversTimersDuringBackoff()}, err
}

func (r relayLeaseSource) Claim(ctx context.Context, d runner.Demand) (leases []*Lease, more bool, err error) {
	c := &claimRequest{maxLeases: d.Limit, idleWorkers: d.Idle, firstAttemptsOnly: d.FirstAttempts, queuePosition: &r.queuePositions.all, isExhaustive: d.Exhaustive}
	c.raisedMaxLeasesIfDocLocked = max(d.Limit, min(cmp.Or(r.cfg.Batch, defaultClaimLimit), defaultClaimLimit))
	if d.FirstAttempts {
		c.queuePosition = &r.queuePositions.firstAttempts
	}
	if c.params, err = r.claimParams(); err != nil {
		return nil, false, err
	}
	leases, err = r.store.claimWithRetry(withoutSession(ctx), c)
	if c.skippedShard {
		r.rateLimitedLog.Warn("mongostore: a shard did not answer in time; delivering the work on the other shards", "collection", r.store.executions.Name())
	}
	for _, l := range leases {
		r.reportClaimed(l)
	}
	return leases, c.moreExecutionsDue, wrapDriverError("claim", "", err)
}

func (r relayLeaseSource) ClaimOne(ctx context.Context, id string, d runner.Demand) ([]*Lease, error) {
	params, err := r.claimParams()
	if err != nil {
		return nil, err
	}
	params.Queued = d.Idle == 0
	l, err := r.store.claimExecution(withoutSession(ctx), id, params)
	if err != nil || l == nil {
		return nil, wrapDriverError("claim", id, err)
	}
	r.reportClaimed(l)
	return []*Lease{l}, nil
}

func (r relayLeaseSource) Extend(ctx context.Context, held []*Lease) (lost []*Lease, err error) {
	params, err := r.claimParams()
	if err != nil {
		return nil, err
	}
	lost, err = r.store.extendLeases(ctx, held, params.Until)
	return lost, wrapDriverError("extend leases", "", err)
}

func (r relayLeaseSource) ProbeServer(ctx context.Context) error { return r.store.probeServer(ctx) }

func (r relayLeaseSource) IsSharded() bool { return r.store.isSharded() }

func (r relayLeaseSource) Work(job *runner.Job, l *Lease) {
	r.deliverLease(&leaseScope{store: r.store, schedulerJob: job, lease: l, startedAt: r.store.now()})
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

// PassedEntries returns the spawns and events that are still pending although a timer has fired ahead of
// them. That happens with RelayConfig.TimersPassBackoff, while a failed entry waits for its retry. ctx must
// be the ctx of the timer's handler; for any other ctx the result is empty.
//
// The entries are in delivery order, at most 100 of each kind. The first is the failed entry, and the others
// wait behind it. The result is empty if no entry is waiting. PassedEntries does not contact the server.
//
// To withdraw an entry, put it in Changes.Acks of the commit that handles the timer. That commit fails with
// ErrLeaseLost if the timer's lease was lost, because another relay may then have delivered the entry. Once
// the commit succeeds, no relay delivers the entry. Its earlier attempts may have reached the receiver even
// though they failed, for example with a timeout.
func PassedEntries(ctx context.Context) []Entry {
	if sc, _ := ctx.Value(leaseScopeKey{}).(*leaseScope); sc != nil && sc.lease.entriesInBackoffBypassedByTimer != nil {
		return sc.lease.entriesInBackoffBypassedByTimer.entries()
	}
	return nil
}

// mightRetryTimersApartFromEvents reports whether the execution's timers may be retried independently of its
// events (RelayConfig.TimersPassBackoff). It is also true for a Lease without entries: a caller may have
// built that Lease from just an ID and a token, which do not rule this out.
func (l *Lease) mightRetryTimersApartFromEvents() bool {
	return l.hasSeparateTimerBackoff || l.numEntries() == 0
}

// documentRulesForFinishingLease returns the rules for building the update that completes, retries or releases l.
func (s *Store) documentRulesForFinishingLease(l *Lease) *document.Rules {
	if l.mightRetryTimersApartFromEvents() {
		return s.documentRules.WithSplitLeases()
	}
	return &s.documentRules
}

func (r *Relay) deliversTimersDuringBackoff() bool {
	return r.cfg.TimersPassBackoff && r.store.documentRules.Relayed.Has(document.Timers)
}

// maxDefinitionsPerRelay limits the length of RelayConfig.Definitions. A claim scans one index range per
// definition, and with too many ranges MongoDB stops using the index order and sorts in memory.
const maxDefinitionsPerRelay = 100

const reasonNeedsDefinitionIndex = "requires Config.ClaimByDefinition, which makes Setup create the necessary index"

// validateDefinitionIDFilter validates a filter on one definition ID. An empty id means no filter.
func (s *Store) validateDefinitionIDFilter(field, id string) error {
	if id != "" && !s.cfg.ClaimByDefinition {
		return invalidFieldError(field, reasonNeedsDefinitionIndex)
	}
	return validateOptionalText(field, id)
}

// validateDefinitionIDListFilter validates a filter on several definition IDs, and returns a copy of the list.
func (s *Store) validateDefinitionIDListFilter(field string, definitions []string) ([]string, error) {
	switch {
	case len(definitions) == 0:
		return nil, nil
	case !s.cfg.ClaimByDefinition:
		return nil, invalidFieldError(field, reasonNeedsDefinitionIndex)
	case len(definitions) > maxDefinitionsPerRelay:
		return nil, invalidFieldError(field, fmt.Sprintf("must have at most %d definitions", maxDefinitionsPerRelay))
	}
	for i, id := range definitions {
		if err := validateOptionalText("", id); err != nil {
			return nil, prefixErrorFieldWithIndex(field, i, err)
		}
	}
	return slices.Clone(definitions), nil
}

func (s *Store) requiredIndexes() []indexes.Spec {
	if !s.cfg.ClaimByDefinition {
		return indexes.Executions
	}
	return append(slices.Clip(indexes.Executions), indexes.Spec{Name: "definition_due_at", Keys: document.DefinitionDueIndex, PartialField: "due_at"})
}

// DefinitionID returns the Header.DefinitionID of the execution whose entry is being delivered, given the ctx
// of a relay's handler. For a spawn, that execution is the parent. It returns "" for any other ctx.
func DefinitionID(ctx context.Context) string {
	if sc, _ := ctx.Value(leaseScopeKey{}).(*leaseScope); sc != nil {
		return sc.lease.DefinitionID
	}
	return ""
}

func (r *Relay) idRange() document.IDRange { return document.IDRange(r.cfg.IDRange) }

func (r *Relay) servesDefinition(definition string) bool {
	return len(r.cfg.Definitions) == 0 || slices.Contains(r.cfg.Definitions, definition)
}
