package mongostore

import (
	"context"
	"crypto/rand"
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// If a relay of the store has a free worker, a commit that emits events can also take the execution's lease. The commit then
// passes the events and the snapshot to that worker in memory. This is called a handover, and saves a claim and a read.

// handover is a commit's offer of work to a relay. A claim by name uses it to pass on the execution that it has read.
type handover struct {
	worker           *runner.Reservation[*Lease]
	leaseFor         time.Duration
	sentAt           time.Time // when the commit was first sent, by Config.Clock
	sentAtSystemTime time.Time
	execution        *cachedExecution // the execution as the commit has stored it
}

// applyCommitAndHandOver is like applyCommit, but also takes the lease if it can, and sets a.isHandedOver.
func (s *Store) applyCommitAndHandOver(ctx context.Context, h *Header, a *commitAttempt) error {
	offer := s.offerHandover(h, a)
	endGuard := func() bool { return true }
	if offer != nil {
		defer offer.worker.End()
		endGuard = s.guardLeaseWrite(a.offeredToken, offer.leaseFor, a.ID)
	}
	err := s.applyCommit(ctx, h, a)
	if err != nil && a.offeredToken != "" && h.commitsWithUnknownOutcome() != nil {
		s.claims.trackTimedOutClaim(a.offeredToken, a.ID)
	}
	isInTime := endGuard()
	switch {
	case a.offeredToken == "", err != nil:
	case !a.isConfirmedByReply: // a read or resend has resolved the outcome, so the first send may have stored the lease
		s.releaseUnusedLease(ctx, a.ID, a.offeredToken)
	case a.NewLease != nil:
		a.isHandedOver = isInTime && offer.worker.HandOver(s.newHandedOverLease(*h, a, offer))
		if !a.isHandedOver {
			s.releaseUnusedLease(ctx, a.ID, a.offeredToken)
		}
	}
	a.NewLease = nil // without a handover, the events are due now
	return err
}

// offerHandover reserves a worker and adds a lease to the commit. It returns nil if the commit should not take the
// lease.
//
// The lease is stored like that of a claim. The lease's duration counts from when the commit is sent. If it counted from the reply, a
// handler could start after a slow commit although the stored lease had expired and another relay had taken over.
func (s *Store) offerHandover(h *Header, a *commitAttempt) *handover {
	a.NewLease = nil // a repeated commit may still carry the lease of its first send
	relays := s.relays.all()
	if len(relays) == 0 || h.commitsWithUnknownOutcome() != nil || !s.documentRules.MayTakeLease(&a.Commit) {
		return nil
	}
	if s.busyExecutions.contains(a.ID, a.Now) || slices.ContainsFunc(relays, func(r *Relay) bool { return r.runner.Holds(a.ID) }) {
		return nil
	}
	for _, r := range relays {
		if !r.idRange().Contains(a.ID) || !r.servesDefinition(a.Promoted.DefinitionID) {
			continue
		}
		if worker := r.runner.Reserve(); worker != nil {
			offer := &handover{worker: worker, leaseFor: r.cfg.LeaseFor, sentAt: s.cfg.Clock.Now(), sentAtSystemTime: time.Now()}
			a.offeredToken = rand.Text()
			a.NewLease = &document.NewLease{Token: a.offeredToken, Until: document.Seconds(offer.sentAt) + r.cfg.LeaseFor.Seconds()}
			return offer
		}
	}
	return nil
}

// newHandedOverLease returns the lease that an applied commit has taken. h is the header from before the commit.
func (s *Store) newHandedOverLease(h Header, a *commitAttempt, offer *handover) *Lease {
	h.recordAppliedCommit(a)
	offer.execution = s.newCachedExecution(h)
	_, armsTimer := a.EarliestTimer()
	l := &Lease{
		ExecutionID: a.ID, Token: a.NewLease.Token, DefinitionID: a.Promoted.DefinitionID, Until: document.Time(a.NewLease.Until), Attempt: 1,
		Outbox: s.emittedEvents(a), executionVersion: h.Version, handover: offer, wasClaimedIndividually: true, handlerNotYetStarted: true,
		hadNoTimersAtClaim: a.Mode == document.ModeInsert && !armsTimer || !s.documentRules.Relayed.Has(document.Timers),
	}
	l.setEntryTokensAndAttempts()
	return l
}

// emittedEvents returns the events of an applied commit, as a claim would read them.
func (s *Store) emittedEvents(a *commitAttempt) (events []OutboxEntry) {
	for i, e := range a.Emits {
		seq := a.FirstSeq[document.Outbox] + int64(i)
		entry := OutboxEntry{ExecutionID: a.ID, TargetID: e.Target, Seq: seq, Event: e.Event, metadataJSON: a.Carried}
		if !e.IsJSON {
			entry.codec = s.cfg.Codec
		}
		events = append(events, entry)
	}
	return events
}

// releaseUnusedLease releases a lease that an applied write may have taken, but that no worker will get. The write has
// succeeded, so a failure only leaves the release to a later claim.
func (s *Store) releaseUnusedLease(ctx context.Context, id, token string) {
	ctx, stopDetaching := wait.Detach(ctx)
	defer stopDetaching()
	ctx, cancel := context.WithTimeout(ctx, s.claims.timeoutForLockWaitAndWrite())
	defer cancel()
	l := &Lease{ExecutionID: id, Token: token}
	now := s.now()
	release := newReleaseUpdate(s.documentRulesForFinishingLease(l), now, nil)
	if _, err := s.finishLeases(ctx, []*Lease{l}, []leaseFinishUpdate{release}, now); err != nil {
		s.claims.trackTimedOutClaim(token, id)
	}
}

// executionForUpdate returns the committed execution if Update may use it, and nil otherwise.
func (o *handover) executionForUpdate() *cachedExecution {
	return o.execution.unlessStale(o.execution.cachedAtSystemTime.Sub(o.sentAtSystemTime))
}

// busyExecutions remembers for a second which executions were seen with a lease or due work, as they usually are just
// after a handover. Commits to these executions do not attempt a handover, because a failed attempt makes the commit
// take three commands instead of one.
//
// Load records busy executions, and so does a commit whose handover has failed. A hash collision may evict an execution
// early. The zero value is ready to use.
type busyExecutions struct {
	mu    sync.Mutex
	slots [512]struct {
		idHash uint64
		until  float64 // Unix seconds by Config.Clock
	}
}

var executionIDSeed = maphash.MakeSeed()

func (b *busyExecutions) record(id string, isBusy bool, now float64) {
	hash := maphash.String(executionIDSeed, id)
	b.mu.Lock()
	defer b.mu.Unlock()
	switch slot := &b.slots[hash%uint64(len(b.slots))]; {
	case isBusy:
		slot.idHash = hash
		slot.until = now + 1
	case slot.idHash == hash:
		slot.idHash = 0
	}
}

func (b *busyExecutions) contains(id string, now float64) bool {
	hash := maphash.String(executionIDSeed, id)
	b.mu.Lock()
	defer b.mu.Unlock()
	slot := b.slots[hash%uint64(len(b.slots))]
	return slot.idHash == hash && now < slot.until
}
