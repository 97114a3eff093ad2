package mongostore

import (
	"cmp"
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runner"
)

// leaseOutcome describes the update that finishes a lease: the entries to ack and the new lease field.
type leaseOutcome struct {
	acked        []document.Key
	lease        any  // aggregation expression for the new lease field
	compactLease any  // a smaller lease expression for a document near 16 MiB; nil if none is needed
	acksAll      bool // the update acks every entry that was pending at claim time

	released    bool // the attempt does not count, and the execution keeps its position in the queue
	splitsLease bool // the new lease field starts a backoff during which timers may still fire
}

func keysOf(entries []Entry) (keys []document.Key) {
	for _, e := range entries {
		key, _ := keyOf(e)
		keys = append(keys, key.Key)
	}
	return keys
}

// finishLeases applies each lease's final update, usually in one command, and returns the lost leases.
func (s *Store) finishLeases(ctx context.Context, leases []*Lease, outcomes []leaseOutcome, now float64) (lost []*Lease, err error) {
	matched, err := s.sendOutcomes(ctx, leases, outcomes, now)
	single := len(leases) == 1
	switch {
	case err == nil && matched == len(leases):
		return nil, nil
	case err == nil && single && !outcomes[0].acksAll:
		return leases, nil
	case err != nil && single && !mayHaveApplied(err) && !isDocumentFull(err):
		return nil, err
	}
	replyLost := err != nil
	docs, err := s.readPendingState(ctx, executionIDs(leases)...)
	if err != nil {
		return nil, err
	}
	var lastErr error
	finishedInBatch := !single && s.finishStillHeld(ctx, leases, outcomes, docs, now)
	for i, l := range leases {
		done := outcomes[i].wasApplied(docs[l.ExecutionID], replyLost)
		if document.LeaseOf(docs[l.ExecutionID]).Token == l.Token {
			if done = finishedInBatch; !done {
				done, err = s.finishOne(ctx, l, outcomes[i], now)
			}
		}
		if isOutcomeUnknown(err) || mongox.IsNotSent(err) {
			return nil, err // the server is unreachable, so the remaining leases would fail too
		}
		if lastErr = cmp.Or(err, lastErr); !done { // one rejected update must not fail the rest of the batch
			lost = append(lost, l)
		}
	}
	if single {
		return lost, lastErr
	}
	if lastErr != nil {
		s.cfg.Logger.Warn("mongostore: failed to finish some leases of a batch", "error", lastErr)
	}
	return lost, nil
}

// finishStillHeld retries the leases that a batch update missed because their executions gained entries after
// the claim, such as a timer that the handler armed. It reports whether one command finished them all.
func (s *Store) finishStillHeld(ctx context.Context, leases []*Lease, outcomes []leaseOutcome, docs map[string]bson.Raw, now float64) bool {
	var held []*Lease
	var heldOutcomes []leaseOutcome
	for i, l := range leases {
		if document.LeaseOf(docs[l.ExecutionID]).Token == l.Token {
			outcome := outcomes[i]
			outcome.acksAll = false
			held, heldOutcomes = append(held, l), append(heldOutcomes, outcome)
		}
	}
	if len(held) < 2 {
		return false
	}
	matched, err := s.sendOutcomes(ctx, held, heldOutcomes, now)
	return err == nil && matched == len(held)
}

// finishOne finishes a single lease after its batch failed, and reports whether the update is applied. The
// batch may still be in flight, so if nothing matches, the document is read to see if the batch applied it.
func (s *Store) finishOne(ctx context.Context, l *Lease, outcome leaseOutcome, now float64) (done bool, err error) {
	outcome.acksAll = false
	matched, err := s.sendOutcomes(ctx, []*Lease{l}, []leaseOutcome{outcome}, now)
	if isDocumentFull(err) && outcome.compactLease != nil {
		outcome.lease = outcome.compactLease
		matched, err = s.sendOutcomes(ctx, []*Lease{l}, []leaseOutcome{outcome}, now)
	}
	if err != nil || matched == 1 {
		return matched == 1, err
	}
	docs, err := s.readPendingState(ctx, l.ExecutionID)
	return err == nil && outcome.wasApplied(docs[l.ExecutionID], false), err
}

// readPendingState reads the lease token and the keys of the pending entries of each execution.
func (s *Store) readPendingState(ctx context.Context, ids ...string) (map[string]bson.Raw, error) {
	byID := make(map[string]bson.Raw, len(ids))
	for _, batch := range mongox.SplitBatches(ids, idSize) {
		docs, err := s.find(ctx, document.Query{Filter: document.AnyID(batch), Fields: document.PendingFields})
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			id, _ := doc.Lookup("_id").StringValueOK()
			byID[id] = doc
		}
	}
	return byID, nil
}

// wasApplied infers from doc, which no longer has the lease, whether this update was applied. It was if the
// acked entries are gone or, without acks, if the execution is unleased. After a lost reply, acked timers are
// ignored, because they may have been armed again.
func (o leaseOutcome) wasApplied(doc bson.Raw, replyLost bool) bool {
	free := document.LeaseOf(doc).Token == ""
	acked := o.acked
	if free && replyLost {
		acked = slices.DeleteFunc(slices.Clone(acked), func(k document.Key) bool { return k.Kind == document.Timers })
	}
	if len(acked) == 0 {
		return free
	}
	return !document.HasAnyPending(doc, acked)
}

// sendOutcomes finishes the leases in one bulk write, with one update per group of similar leases.
func (s *Store) sendOutcomes(ctx context.Context, leases []*Lease, outcomes []leaseOutcome, now float64) (matched int, err error) {
	var writes []mongo.WriteModel
	for _, group := range groupOutcomes(leases, outcomes) {
		var acked document.EntrySet
		var tokens []string
		for _, i := range group {
			acked.Add(leases[i].ExecutionID, outcomes[i].acked)
			tokens = append(tokens, leases[i].Token)
		}
		tokens = slices.Compact(tokens)
		write := mongo.NewUpdateManyModel().SetHint(document.OnlyID)
		outcome, rules := outcomes[group[0]], s.rulesFor(leases[group[0]])
		if outcome.splitsLease {
			rules = rules.WithSplitLeases()
		}
		if outcome.acksAll {
			filter, update := rules.AckAll(&acked, tokens)
			writes = append(writes, write.SetFilter(filter).SetUpdate(update))
		} else {
			writes = append(writes, write.SetFilter(document.HeldByAny(acked.IDs(), tokens)).SetUpdate(rules.FinishLease(&acked, outcome.lease, now, outcome.released)))
		}
	}
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	res, err := s.executions.BulkWrite(ctx, writes, options.BulkWrite().SetOrdered(false))
	if err != nil {
		return 0, err
	}
	return int(res.MatchedCount), nil
}

// groupOutcomes groups the indexes of leases that one update can finish. Such leases all ack every pending
// entry, all ack only events and spawns, or all are only released. They must also come from the same batch
// claim, or all have been claimed individually.
func groupOutcomes(leases []*Lease, outcomes []leaseOutcome) (groups [][]int) {
	type groupKey struct {
		acksAll, released bool
		split             bool
		unique            int    // nonzero for a lease that needs its own update
		token             string // keeps batch claims apart: otherwise an update could match an execution that was lost and then leased again by the other claim
	}
	var keys []groupKey
	byKey := map[groupKey][]int{}
	for i, outcome := range outcomes {
		k := groupKey{unique: i + 1}
		switch {
		case outcome.acksAll:
			k = groupKey{acksAll: true}
		case outcome.released && len(outcome.acked) == 0:
			k = groupKey{released: true}
		case outcome.lease == document.NoLease && !slices.ContainsFunc(outcome.acked, func(k document.Key) bool { return k.Kind == document.Timers }):
			k = groupKey{}
		}
		k.split = !outcome.acksAll && leases[i].mayBeSplit()
		if !leases[i].uniqueToken {
			k.token = leases[i].Token
		}
		if byKey[k] == nil {
			keys = append(keys, k)
		}
		byKey[k] = append(byKey[k], i)
	}
	size := func(i int) int {
		const idOccurrences = 5 // how often an execution ID appears in the update
		return idOccurrences*idSize(leases[i].ExecutionID) + len(outcomes[i].acked)*document.SeqSize
	}
	for _, k := range keys {
		groups = append(groups, mongox.SplitBatches(byKey[k], size)...)
	}
	return groups
}

// canAckAll reports whether a plain update, which is cheaper than a pipeline, can complete l. That update
// matches only if no entry has been added to the document since the claim.
func canAckAll(l *Lease) bool {
	return l.noTimers && !l.hasMore && len(l.Outbox)+len(l.Spawns) <= document.MaxFastPathEntries
}

// leaseFinisher batches a relay's requests to finish leases into shared commands.
type leaseFinisher struct {
	runner.Batcher[finishRequest]
	store *Store
}

type finishRequest struct {
	ctx     context.Context // cancelled when the relay is stopping and cannot wait any longer
	lease   *Lease
	outcome leaseOutcome
	done    func(err error)
}

const maxFinishBatch = 200

func (f *leaseFinisher) init(s *Store) { f.store, f.Send, f.MaxBatch = s, f.send, maxFinishBatch }

// finish queues the update that finishes l. done later gets the result: a *LeaseLostError if l was lost.
func (f *leaseFinisher) finish(ctx context.Context, l *Lease, outcome leaseOutcome, done func(err error)) {
	f.Add(finishRequest{ctx, l, outcome, done})
}

func (f *leaseFinisher) send(batch []finishRequest) {
	leases, outcomes := make([]*Lease, 0, len(batch)), make([]leaseOutcome, 0, len(batch))
	for _, req := range batch {
		leases, outcomes = append(leases, req.lease), append(outcomes, req.outcome)
	}
	ctx, cancel := context.WithTimeout(withoutSession(batch[len(batch)-1].ctx), max(f.store.cfg.OpTimeout/4, f.store.lockTimeout()))
	lost, err := f.store.finishLeases(ctx, leases, outcomes, f.store.now())
	cancel()
	if mongo.IsTimeout(err) {
		go f.sendEach(batch)
		return
	}
	isLost := make(map[*Lease]bool, len(lost))
	for _, l := range lost {
		isLost[l] = true
	}
	for _, req := range batch {
		if isLost[req.lease] {
			req.done(&LeaseLostError{IDs: []string{req.lease.ExecutionID}})
		} else {
			req.done(err)
		}
	}
}

// sendEach finishes the leases of a timed-out batch individually, because a user's transaction may have
// locked one of the executions. It runs in its own goroutine, so that the next batch is not delayed.
func (f *leaseFinisher) sendEach(batch []finishRequest) {
	ctx, cancel := f.store.withOpTimeout(withoutSession(batch[len(batch)-1].ctx))
	defer cancel()
	runner.RunConcurrently(len(batch), func(i int) {
		req := batch[i]
		done, err := f.store.finishOne(ctx, req.lease, req.outcome, f.store.now())
		if err == nil && !done {
			err = &LeaseLostError{IDs: []string{req.lease.ExecutionID}}
		}
		req.done(err)
	})
}
