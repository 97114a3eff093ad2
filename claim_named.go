package mongostore

import (
	"context"
	"crypto/rand"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/notify"
	"github.com/execstore/mongostore/internal/storage/runner"
)

// A notification about a single commit names it. A relay with a free worker and no backlog then leases and reads that execution with one
// command, even while the commit still waits for a majority. The command is a majority write to the same document, and returns the state
// that it has made durable. So no handler runs for a commit that a failover undoes.

// maxNamedIDBytes keeps one notification from displacing many others.
const maxNamedIDBytes = 256

// nameOf returns zero if the commit's work cannot be claimed by name. Behind a router, a handler could otherwise get a snapshot from a
// transaction that other shards have yet to commit.
func (s *Store) nameOf(a *commitAttempt) notify.Commit {
	hasOnlyEvents := len(a.Emits) > 0 && len(a.Spawns) == 0 && s.documentRules.Relayed.Has(document.Outbox)
	if !hasOnlyEvents || len(a.ID) > maxNamedIDBytes || s.isSharded() {
		return notify.Commit{}
	}
	return notify.Commit{ExecutionID: a.ID, ID: bson.ObjectID(a.CommitID)}
}

// earlyClaims remembers the latest claims of commits that were in flight, because those commits are announced again.
type earlyClaims struct {
	mu     sync.Mutex
	latest []*earlyClaim
}

const maxRememberedEarlyClaims = 32

type earlyClaim struct {
	commit bson.ObjectID
	// These fields are guarded by earlyClaims.mu.
	hasEnded, hasSucceeded bool
	onFailure              func() // set if the commit is announced again before the claim has ended
}

// begin notes a claim of the commit. Call end with its outcome.
func (all *earlyClaims) begin(commit bson.ObjectID) (end func(hasSucceeded bool)) {
	c := &earlyClaim{commit: commit, onFailure: func() {}}
	all.mu.Lock()
	defer all.mu.Unlock()
	all.latest = append(all.latest[max(len(all.latest)+1-maxRememberedEarlyClaims, 0):], c)
	return func(hasSucceeded bool) {
		all.mu.Lock()
		defer all.mu.Unlock()
		c.hasEnded = true
		c.hasSucceeded = hasSucceeded
		if !hasSucceeded {
			c.onFailure()
		}
	}
}

// ifFailed reports whether the commit has had an early claim, and calls fn, which must not block, if that claim fails or has failed.
func (all *earlyClaims) ifFailed(commit bson.ObjectID, fn func()) (exists bool) {
	all.mu.Lock()
	defer all.mu.Unlock()
	i := slices.IndexFunc(all.latest, func(c *earlyClaim) bool { return c.commit == commit })
	if i < 0 {
		return false
	}
	c := all.latest[i]
	c.onFailure = fn
	if c.hasEnded && !c.hasSucceeded {
		fn()
	}
	return true
}

// onNamedCommit claims the work of a commit in the background. If that fails once the commit has returned, the relay searches as usual.
// An earlier search would not find the commit, because it reads from a majority.
func (r *Relay) onNamedCommit(due float64, commit notify.Commit) {
	search := func() { r.wakeAt("", due) }
	if !r.idRange().Contains(commit.ExecutionID) || !commit.IsInFlight && r.earlyClaims.ifFailed(commit.ID, search) {
		return
	}
	worker := r.reserveWorkerFor(commit.ExecutionID)
	end := func(hasSucceeded bool) {
		if !hasSucceeded && !commit.IsInFlight {
			search()
		}
	}
	if worker == nil {
		end(false)
		return
	}
	if commit.IsInFlight {
		end = r.earlyClaims.begin(commit.ID)
	}
	go func() {
		defer worker.End()
		end(r.claimByName(withoutSession(worker.Context()), commit, worker))
	}()
}

// reserveWorkerFor returns nil if the execution needs an ordinary claim. Only that can park the run of a paused workflow.
func (r *Relay) reserveWorkerFor(id string) *runner.Reservation[*Lease] {
	paused, _ := r.store.flow.pauses.latest()
	if len(paused) > 0 || r.runner.Holds(id) || document.IsLongLease(0, r.cfg.LeaseFor.Seconds()) {
		return nil
	}
	return r.runner.Reserve()
}

// claimByName reports whether the worker has received the commit's events. It ignores errors, because an ordinary claim follows.
func (r *Relay) claimByName(ctx context.Context, commit notify.Commit, worker *runner.Reservation[*Lease]) bool {
	s := r.store
	params, err := relayLeaseSource{r}.claimParams()
	if err != nil {
		return false
	}
	id := commit.ExecutionID
	token := rand.Text()
	offer := &handover{sentAt: s.cfg.Clock.Now(), sentAtSystemTime: time.Now()}
	l, _ := s.leaseAndRead(ctx, id, token, params, func(ctx context.Context, now float64, params document.ClaimParams) (bson.Raw, error) {
		filter, update := document.NamedClaim(id, document.CommitID(commit.ID), now, params, token)
		doc, err := s.executions.FindOneAndUpdateOnce(ctx, filter, update, document.NamedClaimFields(s.flow.handlersEndWithAck))
		if err == nil && s.flow.handlersEndWithAck { // spares the activation a load
			offer.execution = s.cachedExecutionOf(id, doc)
		}
		return doc, err
	})
	if l == nil {
		return false
	}
	if offer.execution != nil {
		l.handover = offer
	} else {
		r.reportClaimed(l)
	}
	if !worker.HandOver(l) {
		s.releaseUnusedLease(ctx, id, token)
		s.notifier.Notify(s.now())
		return false
	}
	return true
}

// cachedExecutionOf returns nil unless doc has an intact JSON snapshot.
func (s *Store) cachedExecutionOf(id string, doc bson.Raw) *cachedExecution {
	r := document.Read(id, doc)
	version := r.Version()
	data, isText := r.Snapshot()
	k := documentCache{KnownState: r.KnownState(version), executionID: id, storedSnapshotJSON: &snapshotText{data}}
	if r.Damage != nil || !isText || !k.StoredIsCurrent {
		return nil
	}
	p := k.Stored
	return s.newCachedExecution(Header{
		ID: id, DefinitionID: p.DefinitionID, ParentID: p.ParentID, Status: p.Status, Outcome: p.Outcome, ActivePath: p.ActivePath,
		Version: version, cache: k,
	})
}
