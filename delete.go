package mongostore

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// Delete removes an execution, with its pending entries, dead letters, event IDs and trace, if it is still at the given version.
// Events that other executions have emitted to it are kept. Version 0 deletes an execution that was never committed and
// has only steps from AppendTrace. Delete joins an open transaction in ctx.
//
// Returns ErrConflict if the version differs. The error also matches ErrNotFound if the execution does not exist.
// Returns ErrDamaged if the stored version cannot be read.
// Returns ErrInvalid if id is invalid or version is negative.
// Returns ErrUnknownOutcome if the reply was lost and the outcome could not be determined in time.
//
// Before you reuse the ID of a deleted execution, see docs/store/commits.md#deleting.
func (s *Store) Delete(ctx context.Context, id string, version int64) error {
	if err := validateRequiredText("id", id); err != nil {
		return err
	}
	if version < 0 {
		return invalidFieldError("version", "must not be negative")
	}
	if err := ctx.Err(); err != nil {
		return wrapDriverError("delete", id, err)
	}
	inTransaction, err := hasOpenTransaction(ctx)
	if err != nil {
		return err
	}
	s.leaseScopeFor(ctx, id).invalidateCache() // a relay must not deliver cached events of the deleted execution
	_, err = mongox.RetryCall(ctx, s.cfg.OpTimeout, func(ctx context.Context) (any, error) {
		return nil, s.deleteAndResolveOutcome(ctx, id, version, inTransaction)
	})
	return err
}

func (s *Store) deleteAndResolveOutcome(ctx context.Context, id string, version int64, inTransaction bool) error {
	deleted, err := s.deleteAtVersion(ctx, id, version)
	switch {
	case err == nil:
	case isOutcomeUnknown(err) && !inTransaction:
		return s.resolveUnknownDeleteOutcome(ctx, id, version, nil, err)
	case inTransaction || !s.isDeleted(ctx, id, version):
		return wrapDriverError("delete", id, err)
	default:
		return s.cleanUpAfterDelete(ctx, id, version)
	}
	if !deleted {
		return s.diagnoseUnmatchedDelete(ctx, id, version)
	}
	return s.cleanUpAfterDelete(ctx, id, version)
}

func (s *Store) deleteAtVersion(ctx context.Context, id string, version int64, extraConditions ...bson.E) (bool, error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	res, err := s.executions.DeleteOne(ctx, append(document.AtVersion(id, version), extraConditions...))
	return err == nil && res.DeletedCount == 1, err
}

// resolveUnknownDeleteOutcome repeats a delete whose reply was lost, until the document is gone. It never deletes a document that is
// recreated under the same ID. The condition first identifies the original one; if it is nil, the first read provides it.
func (s *Store) resolveUnknownDeleteOutcome(ctx context.Context, id string, version int64, first *bson.E, cause error) error {
	detached, cancel := s.withOutcomeTimeout(ctx)
	defer cancel()
	var backoff mongox.Backoff
	for {
		sameDocument, err := s.filterExcludingRecreatedExecution(detached, id, version)
		switch {
		case errors.Is(err, ErrNotFound):
			return s.cleanUpAfterDelete(detached, id, version)
		case isNonRetryableStoreError(err):
			return err
		case err == nil && first == nil:
			first = &sameDocument
		case err == nil && sameDocument != *first:
			return nil // the execution was deleted and recreated
		}
		if err == nil {
			deleted, deleteErr := s.deleteAtVersion(detached, id, version, *first)
			if deleted {
				return s.cleanUpAfterDelete(detached, id, version)
			}
			err = deleteErr
		}
		cause = cmp.Or(err, cause)
		if !backoff.Wait(detached, err, 20*time.Millisecond) {
			return &unknownOutcomeError{executionID: id, cause: cause, ctxErr: ctx.Err()}
		}
	}
}

// isDeleted reports whether the execution no longer exists. A delete can succeed despite an error, because
// the driver retries after a lost reply and reports only the last result.
func (s *Store) isDeleted(ctx context.Context, id string, version int64) bool {
	_, err := s.filterExcludingRecreatedExecution(ctx, id, version)
	return errors.Is(err, ErrNotFound)
}

// filterExcludingRecreatedExecution returns a filter condition that matches the execution's current document, but not
// one recreated later under the same ID. It returns a *ConflictError if the document is not at version.
func (s *Store) filterExcludingRecreatedExecution(ctx context.Context, id string, version int64) (condition bson.E, err error) {
	doc, err := s.findOne(ctx, s.currentReader, document.ByID(id), document.VersionFields)
	if errors.Is(err, mongo.ErrNoDocuments) {
		return condition, &ConflictError{ExecutionID: id, Expected: version}
	}
	if err != nil {
		return condition, err
	}
	if actual, _ := rawbson.WholeNumber(doc.Lookup("version")); actual != version {
		return condition, &ConflictError{ExecutionID: id, Expected: version, Actual: actual}
	}
	return document.SameIncarnation(doc, version), nil
}

func (s *Store) diagnoseUnmatchedDelete(ctx context.Context, id string, version int64) error {
	doc, err := s.findAfterUnmatchedWrite(ctx, id, document.VersionFields)
	if err != nil {
		return wrapDriverError("delete", id, err)
	}
	r := document.Read(id, doc)
	if doc == nil || r.IsStub() {
		return &ConflictError{ExecutionID: id, Expected: version}
	}
	actual := r.Version()
	return cmp.Or(errorIfDocumentDamaged(r), error(&ConflictError{ExecutionID: id, Expected: version, Actual: actual}))
}

// cleanUpAfterDelete removes the documents that belong to a deleted execution. Outside a transaction a failure is only
// logged, because the execution is already deleted.
func (s *Store) cleanUpAfterDelete(ctx context.Context, id string, version int64) error {
	err := s.deleteMovedIDsOf(ctx, id, version)
	if err == nil {
		err = s.deleteTraceCounter(ctx, id)
	}
	if err == nil || mongo.SessionFromContext(ctx) != nil {
		return err
	}
	s.cfg.Logger.Warn("mongostore: failed to clean up after a deleted execution", "execution", id, "error", err)
	return nil
}

// deleteTraceCounter removes the trace step counter that the Python library harel keeps per execution.
func (s *Store) deleteTraceCounter(ctx context.Context, id string) error {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	_, err := s.counters.DeleteOne(ctx, document.ByID(traceCounterID(id)))
	return wrapDriverError("delete the trace counter of", id, err)
}

// traceCounterID returns the _id of the counter with which the Python library harel numbers trace steps.
func traceCounterID(id string) string { return "trace:" + id }

// PurgeOptions selects the executions that Purge deletes.
type PurgeOptions struct {
	// FinishedBefore selects executions that finished before this time. It must not be zero.
	FinishedBefore time.Time
	// Batch is the maximum number of executions read or deleted per round trip; batches are smaller if a
	// command would be too large. 0 means 500. It must not be negative.
	Batch int
}

const (
	defaultPurgeBatchSize = 500
	// deleteStatementOverheadBytes is an upper bound on the size of a delete statement, excluding its ID.
	deleteStatementOverheadBytes = 2 << 10
)

// Purge deletes executions that finished before opts.FinishedBefore, and returns the number deleted. Their status must
// be in this store's Config.FinishedStatuses. Purge works in batches, is safe while workers run, and may be called
// again after an error.
//
// It keeps executions that are paused or have pending entries, timers, dead letters or a held lease. It also keeps a
// child, whose result its parent may still read, until that parent is deleted or has finished and has none of these.
//
// Purge also deletes the event IDs of deleted executions, and old steps that AppendTrace stored for an execution that
// was never committed. See docs/store/commits.md#purging.
//
// Returns ErrInvalid if opts is invalid, Config.Clock returns a time outside the years 1 to 9999, or ctx has an open
// transaction.
func (s *Store) Purge(ctx context.Context, opts PurgeOptions) (int64, error) {
	total, err := s.forEachPurgeableBatch(ctx, opts, func(ctx context.Context, docs []bson.Raw) (int64, error) {
		afterDelete, err := s.callPurgeHook(ctx, docs)
		if err != nil {
			return 0, err
		}
		deleted, err := s.deletePurgeableExecutions(ctx, docs, document.Seconds(opts.FinishedBefore))
		return deleted, cmp.Or(err, afterDelete(ctx)) // even a failed delete may have removed executions
	})
	if err != nil || total == 0 && s.flow.origin.store != nil { // an engine purges hourly, and finds a crash's leftovers weekly
		return total, err
	}
	return total, s.deleteOrphanedIDs(withoutSession(ctx))
}

// callPurgeHook passes a batch to the hook with which package flow deletes the checkpoints of purged runs, if the store
// has that hook. It returns the function to call after the batch has been deleted.
func (s *Store) callPurgeHook(ctx context.Context, docs []bson.Raw) (afterDelete func(context.Context) error, err error) {
	h := s.flow.purgeHook.Load()
	if h == nil {
		return func(context.Context) error { return nil }, nil
	}
	return (*h).BeforePurge(ctx, documentIDs(docs))
}

func documentIDs(docs []bson.Raw) []string {
	ids := make([]string, len(docs))
	for i, doc := range docs {
		ids[i] = rawbson.String(doc.Lookup("_id"))
	}
	return ids
}

// CountPurgeable returns how many executions Purge would delete now.
func (q adminQueries) CountPurgeable(ctx context.Context, opts PurgeOptions) (int64, error) {
	return q.forEachPurgeableBatch(ctx, opts, func(_ context.Context, docs []bson.Raw) (int64, error) { return int64(len(docs)), nil })
}

func (o PurgeOptions) validate() error {
	switch {
	case o.FinishedBefore.IsZero():
		return invalidFieldError("PurgeOptions.FinishedBefore", "must not be zero")
	case !document.FitsTime(o.FinishedBefore):
		return invalidFieldError("PurgeOptions.FinishedBefore", "must be in the years 1 to 9999")
	case o.Batch < 0:
		return invalidFieldError("PurgeOptions.Batch", "must not be negative")
	}
	return nil
}

// forEachPurgeableBatch calls visit with each batch of executions that Purge may delete, and sums the results. Each
// batch fits into one command.
func (s *Store) forEachPurgeableBatch(ctx context.Context, opts PurgeOptions, visit func(context.Context, []bson.Raw) (int64, error)) (total int64, err error) {
	if err := opts.validate(); err != nil {
		return 0, err
	}
	if _, err := s.validatedNowSeconds(); err != nil { // the clock determines which leases are held
		return 0, err
	}
	if ctx, err = rejectTransaction(ctx); err != nil {
		return 0, err
	}
	before := document.Seconds(opts.FinishedBefore)
	limit := min(cmp.Or(opts.Batch, defaultPurgeBatchSize), maxQueryLimit)
	for after := (bson.Raw)(nil); ; {
		page, more, err := s.findPage(ctx, s.documentRules.FinishedQuery(before, s.now(), after, limit))
		if err != nil {
			return total, wrapDriverError("purge", "", err)
		}
		for _, docs := range mongox.SplitBatches(page, func(doc bson.Raw) int { return len(doc) + deleteStatementOverheadBytes }) {
			docs, err := s.selectPurgeableExecutions(ctx, docs)
			if len(docs) > 0 {
				var n int64
				n, err = visit(ctx, docs)
				total += n
			}
			if err != nil {
				return total, wrapDriverError("purge", "", err)
			}
		}
		if !more {
			return total, nil
		}
		after = page[len(page)-1]
	}
}

// selectPurgeableExecutions returns the finished executions that Purge may delete. It leaves out executions with
// pending work, those that package flow's purge hook keeps, and children that their parent still needs.
func (s *Store) selectPurgeableExecutions(ctx context.Context, finished []bson.Raw) ([]bson.Raw, error) {
	docs := slices.DeleteFunc(slices.Clone(finished), s.documentRules.MustNotPurge)
	if h := s.flow.purgeHook.Load(); h != nil {
		kept, err := (*h).SelectKept(ctx, documentIDs(docs))
		if err != nil {
			return nil, err
		}
		docs = slices.DeleteFunc(docs, func(doc bson.Raw) bool { return slices.Contains(kept, rawbson.String(doc.Lookup("_id"))) })
	}
	query, hasParents := s.documentRules.ActiveParentsQuery(docs, s.now())
	if !hasParents {
		return docs, nil
	}
	parents, err := s.findExecutionDocs(ctx, query)
	if err != nil {
		return nil, err
	}
	// spawning holds, by parent ID, the children that each running parent has yet to spawn, including dead-lettered spawns.
	spawning := map[string]map[string]bool{}
	for _, parent := range parents {
		children := map[string]bool{}
		for _, child := range document.ChildIDs(parent) {
			children[child] = true
		}
		spawning[rawbson.String(parent.Lookup("_id"))] = children
	}
	// Keep the children that a running parent still needs. A parent that is finished and has no work left does not count as
	// running, whether or not it has been deleted yet. So the order in which parents and children are purged does not matter.
	parentCopiesResults := s.flow.origin.store != nil // a run of package flow stores the result of its child
	return slices.DeleteFunc(docs, func(doc bson.Raw) bool {
		children, running := spawning[rawbson.String(doc.Lookup("parent_id"))]
		return running && (!parentCopiesResults || children[rawbson.String(doc.Lookup("_id"))])
	}), nil
}

// deletePurgeableExecutions deletes each execution only if it is unchanged since it was read.
func (s *Store) deletePurgeableExecutions(ctx context.Context, docs []bson.Raw, finishedBefore float64) (deleted int64, err error) {
	var writes []mongo.WriteModel
	var traces []string
	for _, doc := range docs {
		writes = append(writes, mongo.NewDeleteOneModel().SetFilter(s.documentRules.PurgeFilter(doc, finishedBefore, s.now())))
		traces = append(traces, traceCounterID(rawbson.String(doc.Lookup("_id"))))
	}
	first, cancelFirst := s.withOpTimeout(ctx)
	defer cancelFirst()
	res, err := s.executions.BulkWrite(first, writes, options.BulkWrite().SetOrdered(false))
	if res != nil {
		deleted = res.DeletedCount
	}
	if err != nil || deleted < int64(len(writes)) {
		return deleted, err // which executions were deleted is unknown, so keep all their trace counters, which are small
	}
	second, cancelSecond := s.withOpTimeout(ctx)
	defer cancelSecond()
	_, err = s.counters.DeleteMany(second, document.AnyID(traces))
	return deleted, err
}
