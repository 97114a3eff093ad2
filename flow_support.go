package mongostore

import (
	"context"
	"errors"
	"maps"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/internal/base/codec"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Package flow keeps each queue of runs in a store of its own, which is derived from the user's store. In a
// shared collection, the user's relay would take the runs' events and timers.

// flowState is the part of a Store that only package flow sets.
type flowState struct {
	derived derivedStores

	// These fields are set only in a store that holds the runs of a queue.
	origin              queueOrigin
	pauses              knownPauses
	purgeHook           atomic.Pointer[hook.PurgeHook]
	minClaimInterval    time.Duration // a relay's claims start at least this far apart
	handlersEndWithAck  bool          // a handler does no more work after the commit that acks its event, so that commit may end the lease
	finishesAwaitBursts bool          // a relay waits briefly for more leases to finish in the same command

	// These fields are set only in a store that holds the limits of a queue.
	holdsLimits bool
	flusher     atomic.Pointer[hook.Flusher]
}

// derivedStores holds the stores that were derived from one Store. The engines of a queue share a store, so that
// they wake each other without the server.
type derivedStores struct {
	mu       sync.Mutex
	byPrefix map[string]*Store
}

func (q *derivedStores) all() []*Store {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Collect(maps.Values(q.byPrefix))
}

// queueOrigin says from which store, and for which queue, a store was derived. It is zero for any other store.
type queueOrigin struct {
	store *Store
	name  string
}

// flowSupport is the part of a Store that only package flow uses. A method must also be listed in admin.FlowSupport.
type flowSupport struct{ *Store }

func init() {
	hook.FlowSupport = func(store any) any { return flowSupport{store.(*Store)} }
}

const queueSeqBlock = 1000

// queueClaimInterval is the minimum time between the claims of a queue's relay. Under load, the runs that start within
// this time are claimed together. They then reach their steps at about the same time, so that their writes can share
// commands.
const queueClaimInterval = 10 * time.Millisecond

// Queue returns the store for the runs of a queue. Its snapshots are JSON with any Codec, because package flow
// encodes each payload itself. Operators can therefore read, cancel and resume a run without the Codec.
func (f flowSupport) Queue(name string) (*Store, error) {
	return f.derive(runformat.QueuePrefix(name), "checkpoints", func(queue *Store) {
		queue.documentRules.CountsEveryAttempt = true // Cancel relies on the count to know that no engine has begun a step
		queue.flow.minClaimInterval = queueClaimInterval
		queue.flow.finishesAwaitBursts = true
		queue.flow.handlersEndWithAck = true
		queue.initBatchers(batch.Config{PrefersLargeBatches: true})
		queue.flow.origin = queueOrigin{f.Store, name}
	})
}

// Limits returns the store for the concurrency and rate limits of this queue. The limits are kept apart from the runs, so that the limits'
// timers need not wait for workers that are busy with runs.
func (f flowSupport) Limits() (*Store, error) {
	return f.derive(runformat.LimitsPrefix, "executions", func(limits *Store) { limits.flow.holdsLimits = true })
}

// derive returns the store whose Config.Prefix is this store's followed by the parameter prefix. The first call for a
// prefix creates that store, and passes it to the function adjust.
func (f flowSupport) derive(prefix, longestCollection string, adjust func(*Store)) (*Store, error) {
	f.flow.derived.mu.Lock()
	defer f.flow.derived.mu.Unlock()
	if store := f.flow.derived.byPrefix[prefix]; store != nil {
		return store, nil
	}
	cfg := Config{
		Database: f.cfg.Database, Prefix: f.cfg.Prefix + prefix, FinishedStatuses: runformat.FinishedStatuses,
		Clock: f.cfg.Clock, Logger: f.cfg.Logger, OnDamaged: f.cfg.OnDamaged,
		TraceMax: f.cfg.TraceMax, WarnBytes: f.cfg.WarnBytes, WriteConcern: f.cfg.WriteConcern,
		OpTimeout: f.cfg.OpTimeout, OutcomeTimeout: f.cfg.OutcomeTimeout,
		RelayKinds: KindOutbox | KindTimer, SeqBlock: queueSeqBlock,
	}
	if reason := mongox.PrefixProblem(cfg.Database, cfg.Prefix, longestCollection); reason != "" {
		return nil, invalidFieldError("Options.Queue", "with Config.Prefix "+reason)
	}
	if f.HasCustomClock() {
		cfg.Clock = microsecondClock{adminQueries(f).Clock()}
	}
	store, err := New(f.client, cfg)
	if err != nil {
		return nil, err
	}
	adjust(store)
	if f.flow.derived.byPrefix == nil {
		f.flow.derived.byPrefix = map[string]*Store{}
	}
	f.flow.derived.byPrefix[prefix] = store
	return store, nil
}

// microsecondClock rounds a clock up to a whole microsecond, as package flow rounds its deadlines. Without it, the
// store could consider a timer due while the timer's handler considers it early and arms it again. On a test clock that
// stands still, that would repeat forever.
type microsecondClock struct{ base Clock }

func (c microsecondClock) Now() time.Time {
	return c.base.Now().Add(time.Microsecond - 1).Truncate(time.Microsecond)
}

// Origin returns the store from which this store was derived, and the queue's name. The store is nil if this
// store does not hold runs.
func (q adminQueries) Origin() (*Store, string) { return q.flow.origin.store, q.flow.origin.name }

// Origin is adminQueries.Origin.
func (f flowSupport) Origin() (*Store, string) { return adminQueries(f).Origin() }

// Config returns the store's Config, with the defaults applied.
func (f flowSupport) Config() Config { return f.cfg }

// HasCustomClock reports whether Config.Clock was set.
func (f flowSupport) HasCustomClock() bool {
	_, isSystem := f.cfg.Clock.(systemClock)
	return !isSystem
}

// Checkpoints returns the collection of a queue's checkpoints.
func (f flowSupport) Checkpoints() *mongox.DurableCollection {
	return f.executions.Sibling(f.cfg.Prefix + "checkpoints")
}

// Counters returns the store's counters collection.
func (f flowSupport) Counters() *mongox.DurableCollection { return f.counters }

// InstallPurgeHook makes Purge call h, unless the store has a hook already. It returns the store's hook.
func (f flowSupport) InstallPurgeHook(h hook.PurgeHook) hook.PurgeHook {
	f.flow.purgeHook.CompareAndSwap(nil, &h)
	return *f.flow.purgeHook.Load()
}

// WithOpTimeout limits one command to Config.OpTimeout; see Store.withOpTimeout.
func (f flowSupport) WithOpTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return f.withOpTimeout(ctx)
}

// Encode encodes v in the same way as an event. For field and readAs, see encodeWithCodec.
func (f flowSupport) Encode(field string, v any, readAs reflect.Type) (data []byte, isJSON bool, err error) {
	e, err := f.encodeEvent(field, v, readAs)
	return e.Event, e.IsJSON, err
}

// Decode reverses Encode.
func (f flowSupport) Decode(data []byte, isJSON bool, v any) error {
	if isJSON {
		return codec.DecodeJSON(data, v)
	}
	return f.cfg.Codec.Unmarshal(data, v)
}

// AddSecondEventID makes the commit of ch record id beside Changes.Processed.
func (flowSupport) AddSecondEventID(ch *Changes, id string) { ch.secondEventID = id }

// HasProcessedInRanges is Store.hasProcessedInRanges.
func (f flowSupport) HasProcessedInRanges(ctx context.Context, id string, ranges ...document.EventIDRange) ([]bool, error) {
	return f.hasProcessedInRanges(ctx, id, ranges)
}

// DeleteOrphanedIDs deletes the event IDs that deleted runs have left, as Purge does.
func (f flowSupport) DeleteOrphanedIDs(ctx context.Context) error { return f.deleteOrphanedIDs(ctx) }

// Carry returns the result of Config.Carry, within its limits.
func (f flowSupport) Carry(ctx context.Context, id string) map[string]string {
	if f.cfg.Carry == nil {
		return nil
	}
	return f.carryWithinLimits(ctx, id)
}

// ValidateLabels checks labels as Commit does. The parameter field names the labels in validation errors.
func (flowSupport) ValidateLabels(field string, labels map[string]string) error {
	return validateLabels(field, labels)
}

// WrapSetupError converts an error of package indexes or shardkey as Setup does.
func (flowSupport) WrapSetupError(coll *mongox.DurableCollection, err error) error {
	return wrapSetupErr(coll.Collection, err)
}

// CheckRun reports whether a loaded run has since been changed or paused, and which token holds its lease. It does not
// transfer the snapshot, and joins a session in ctx.
func (f flowSupport) CheckRun(ctx context.Context, run Execution) (hook.RunState, error) {
	h := run.ExecutionHeader()
	doc, err := f.readExecutionFields(ctx, f.latestReader, "check", h.ID, document.ChangeFields(h.Version))
	if errors.Is(err, ErrNotFound) {
		return hook.RunState{HasChanged: true}, nil
	}
	if err != nil {
		return hook.RunState{}, err
	}
	_, isPaused := document.PausedSince(doc)
	version, _ := rawbson.WholeNumber(doc.Lookup("version"))
	return hook.RunState{
		HasChanged: !h.cachedDocumentState().Describes(doc), Version: version, IsPaused: isPaused, LeaseToken: document.LeaseOf(doc).Token,
	}, nil
}

// LoadCurrent is like Load, but never returns stale data during a failover. It costs a majority write.
func (f flowSupport) LoadCurrent(ctx context.Context, id string, run Execution) error {
	doc, err := f.readExecutionFields(ctx, f.currentReader, "load", id, document.LoadFields(""))
	if err != nil {
		return err
	}
	return f.decodeExecution(run, run.ExecutionHeader(), id, doc)
}

// DeleteIfUnchanged deletes a loaded run, unless the run has changed since. Delete compares only versions, so it would
// also delete another run that was created under the same ID and has reached the same version.
func (f flowSupport) DeleteIfUnchanged(ctx context.Context, run Execution) (isDeleted bool, _ error) {
	h := run.ExecutionHeader()
	doc, err := f.readExecutionFields(ctx, f.durableReader, "delete", h.ID, document.ChangeFields(h.Version))
	if err != nil || !h.cachedDocumentState().Describes(doc) {
		return false, err
	}
	sameRun := document.SameIncarnation(doc, h.Version)
	isDeleted, err = f.deleteAtVersion(ctx, h.ID, h.Version, sameRun)
	if isOutcomeUnknown(err) {
		err = f.resolveUnknownDeleteOutcome(ctx, h.ID, h.Version, &sameRun, err)
		if errors.Is(err, ErrConflict) {
			return false, nil
		}
		return err == nil, err
	}
	if !isDeleted {
		return false, wrapDriverError("delete", h.ID, err)
	}
	return true, f.deleteMovedIDsOf(ctx, h.ID, h.Version)
}

// LoadHandedOver fills run without a read, if the write that took the lease has supplied it: the commit that emitted the handler's
// event (a handover), or a claim by name. ctx is the handler's context. The returned times say when that write was sent. The filled
// value is as current as a read that began at that time. ok is false if the caller must load the run instead.
func (f flowSupport) LoadHandedOver(ctx context.Context, id string, run Execution) (byConfigClock, bySystemClock time.Time, ok bool) {
	sc := f.leaseScopeFor(ctx, id)
	if sc == nil || sc.lease.handover == nil || sc.lease.numEntries() > 1 { // an earlier handler may have committed
		return time.Time{}, time.Time{}, false
	}
	offer := sc.lease.handover
	return offer.sentAt, offer.sentAtSystemTime, offer.execution.decodeInto(run)
}

// WasBuried reports whether event was a dead letter and has been requeued. The event's Attempt then does not count the
// attempts from before it was dead-lettered.
func (flowSupport) WasBuried(event OutboxEntry) bool { return event.wasBuried }

// CommitUnderLease commits the snapshot of a run and acks nothing. If restartsAttemptCount is set, the commit counts as
// progress, so that earlier crashes stop counting against the run. Returns ErrLeaseLost unless token holds the lease.
func (f flowSupport) CommitUnderLease(ctx context.Context, run Execution, token string, restartsAttemptCount bool) error {
	c, err := f.encodeCommit(ctx, run, &Changes{})
	if err != nil {
		return err
	}
	c.contents.Acks = document.Acks{Token: token, Unrecorded: !restartsAttemptCount}
	_, err = f.applyEncodedCommit(ctx, c)
	return err
}

// CommitUnlessLeased commits the snapshot of a run. Returns ErrConflict while a relay holds the run's lease.
func (f flowSupport) CommitUnlessLeased(ctx context.Context, run Execution) error {
	c, err := f.encodeCommit(ctx, run, &Changes{})
	if err != nil {
		return err
	}
	c.contents.RequiresNoLease = true
	_, err = f.applyEncodedCommit(ctx, c)
	return err
}

// CheckPause reports whether a run is paused, and whether an engine may be executing it.
func (f flowSupport) CheckPause(ctx context.Context, id string) (isPaused, isLeased bool, _ error) {
	fields := bson.D{{Key: "paused_at", Value: 1}, {Key: "leased", Value: document.MayHaveHolderExpr(document.Seconds(f.cfg.Clock.Now()))}}
	doc, err := f.readExecutionFields(ctx, f.durableReader, "check", id, fields)
	_, isPaused = document.PausedSince(doc)
	isLeased, _ = doc.Lookup("leased").BooleanOK()
	return isPaused, isLeased, err
}

// CommitWhilePaused commits a paused run with changes. It first revokes an expired lease, so that
// a stalled engine cannot write under that lease afterwards. Returns ErrConflict if the run is leased or not paused.
func (f flowSupport) CommitWhilePaused(ctx context.Context, run Execution, changes *Changes) error {
	c, err := f.encodeCommit(ctx, run, changes)
	if err != nil {
		return err
	}
	if _, err := f.changeSchedule(ctx, "revoke the lease of", c.header.ID, f.documentRules.RevokeExpiredLease); err != nil {
		return err
	}
	c.contents.RequiresPause = true
	_, err = f.applyEncodedCommit(ctx, c)
	return err
}

// Executions returns the store's executions collection.
func (f flowSupport) Executions() *mongox.DurableCollection { return f.executions }

// Find returns all results of q.
func (f flowSupport) Find(ctx context.Context, q document.Query) ([]bson.Raw, error) {
	return f.findExecutionDocs(ctx, q)
}

// FindAsLoad returns the results of a query by ID, with the read concern of Load. During a failover, a former primary
// may answer such a read with outdated documents, unless mustBeCurrent is set.
func (f flowSupport) FindAsLoad(ctx context.Context, q document.Query, mustBeCurrent bool) ([]bson.Raw, error) {
	if mustBeCurrent {
		return f.findByIDs(ctx, f.currentReader, q)
	}
	return f.findByIDs(ctx, f.durableReader, q)
}

// LatestReader returns the executions collection, for reads that must not be older than an earlier Load or Commit.
func (f flowSupport) LatestReader(ctx context.Context) (*mongo.Collection, error) {
	return f.latestReader(ctx)
}

// Nudge arms the timer "nudge" of execution id to fire at once, and wakes a relay. It does nothing unless the execution
// exists and matches conditions. It leaves the version unchanged, so that it causes no conflict for a concurrent
// commit.
func (f flowSupport) Nudge(ctx context.Context, id string, conditions ...bson.E) (isNudged bool, _ error) {
	now, err := f.validatedNowSeconds()
	if err != nil {
		return false, err
	}
	matched, err := f.updateWithRetry(ctx, append(rawbson.Op("_id", id), conditions...), document.NudgeUpdate(now))
	if matched > 0 {
		f.wakeRelays(id, nil, now)
	}
	return matched > 0, wrapDriverError("nudge", id, err)
}

// InstallFlusher makes Close wait for flusher, unless the store has one already. It returns the store's flusher.
func (f flowSupport) InstallFlusher(flusher hook.Flusher) hook.Flusher {
	f.flow.flusher.CompareAndSwap(nil, &flusher)
	return *f.flow.flusher.Load()
}

// WakeDrain makes a Drain of relay look for new work although its handlers are still running.
func (flowSupport) WakeDrain(relay *Relay) { relay.runner.WakeDrain() }
