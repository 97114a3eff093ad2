package mongostore

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

type leaseFinishUpdate struct {
	ackedKeys                       []document.Key
	newLeaseExpr                    any  // aggregation expression for the new lease field
	smallerLeaseExprIfDocNearlyFull any  // smaller fallback for newLeaseExpr if the document is near 16 MiB; may be nil
	acksAllEntries                  bool // the update acks every entry that was pending at claim time

	isRelease                 bool // the attempt does not count, and the execution keeps its place in the claim order
	allowsTimersDuringBackoff bool // the new lease field starts a backoff during which timers may still fire
	mayBeApplied              bool // an earlier send may have applied the update, so matching nothing does not prove a lost lease

	// *unconfirmed is set to true once a send has failed but may have been applied. The pointer is nil for relays. A relay
	// does not care which lease holder has finished the lease, so it never needs ErrUnknownOutcome.
	unconfirmed *bool
}

func isTimerKey(k document.Key) bool { return k.Kind == document.Timers }

func storedKeysOfEntries(entries []Entry) (keys []document.Key) {
	for _, e := range entries {
		key, _ := entryKeyOf(e)
		keys = append(keys, key.Key)
	}
	return keys
}

// finishLeases completes, retries or releases leases, usually in one command, and returns the lost leases.
func (s *Store) finishLeases(ctx context.Context, leases []*Lease, finishUpdates []leaseFinishUpdate, now float64) (lost []*Lease, err error) {
	matched, err := s.sendFinishUpdates(ctx, leases, finishUpdates, now)
	single := len(leases) == 1
	switch {
	case err == nil && matched == len(leases):
		return nil, nil
	case err == nil && single && !finishUpdates[0].acksAllEntries && !finishUpdates[0].mayBeApplied:
		return leases, nil
	case err != nil && single && !writeMayHaveApplied(err) && !isDocumentFull(err):
		return nil, err
	}
	s.claims.completionsMatchByCommit.recordMiss()
	replyLost := err != nil
	from := s.latestReader
	if replyLost { // the update may have been applied on one member only
		from = s.currentReader
	}
	docs, err := s.readLeaseAndEntryKeys(ctx, from, executionIDs(leases)...)
	if err != nil {
		return nil, err
	}
	var finishedInBatch bool
	if !single {
		if finishedInBatch, docs, err = s.finishRemainingLeases(ctx, leases, finishUpdates, docs, now); err != nil {
			return nil, err
		}
	}
	var lastErr error
	for i, l := range leases {
		done := finishUpdates[i].wasApplied(docs[l.ExecutionID], replyLost)
		if document.LeaseOf(docs[l.ExecutionID]).Token == l.Token {
			done = finishedInBatch
			if !done {
				done, err = s.finishSingleLease(ctx, l, finishUpdates[i], now)
			}
		} else if done {
			done, err = s.confirmOwnFinish(l, finishUpdates[i])
		}
		if isOutcomeUnknown(err) || mongox.IsNotSent(err) {
			return nil, err // the server is unreachable, so the remaining leases would fail too
		}
		lastErr = cmp.Or(err, lastErr)
		if !done { // one rejected update must not fail the rest of the batch
			lost = append(lost, l)
		}
	}
	if single {
		return lost, lastErr
	}
	if lastErr != nil {
		s.cfg.Logger.Warn("mongostore: failed to complete, retry or release some leases of a batch", "error", lastErr)
	}
	return lost, nil
}

// finishRemainingLeases sends a second batch for the leases that the first batch did not end. The first batch uses a cheap
// update, which skips an execution that has gained an entry since the claim. If allEnded is false, the map current holds the
// documents as last read. The caller uses them to find the leases that are still held, and finishes those one by one.
func (s *Store) finishRemainingLeases(ctx context.Context, leases []*Lease, finishUpdates []leaseFinishUpdate, docs map[string]bson.Raw, now float64) (allEnded bool, current map[string]bson.Raw, err error) {
	var held []*Lease
	var heldUpdates []leaseFinishUpdate
	for i, l := range leases {
		if document.LeaseOf(docs[l.ExecutionID]).Token == l.Token {
			finishUpdate := finishUpdates[i]
			finishUpdate.acksAllEntries = false
			held = append(held, l)
			heldUpdates = append(heldUpdates, finishUpdate)
		}
	}
	if len(held) < 2 {
		return false, docs, nil
	}
	matched, err := s.sendFinishUpdates(ctx, held, heldUpdates, now)
	switch {
	case err == nil && matched == len(held):
		return true, docs, nil
	case mongo.IsTimeout(err) || mongox.IsNotSent(err) || mongox.IsOverloaded(err):
		return false, nil, err
	case err != nil:
		return false, docs, nil
	}
	current, err = s.readLeaseAndEntryKeys(ctx, s.latestReader, executionIDs(leases)...)
	return false, current, err
}

// finishSingleLease completes, retries or releases one lease. It returns false if the lease was lost.
func (s *Store) finishSingleLease(ctx context.Context, l *Lease, finishUpdate leaseFinishUpdate, now float64) (done bool, err error) {
	finishUpdate.acksAllEntries = false
	matched, err := s.sendFinishUpdates(ctx, []*Lease{l}, []leaseFinishUpdate{finishUpdate}, now)
	if isDocumentFull(err) && finishUpdate.smallerLeaseExprIfDocNearlyFull != nil {
		finishUpdate.newLeaseExpr = finishUpdate.smallerLeaseExprIfDocNearlyFull
		matched, err = s.sendFinishUpdates(ctx, []*Lease{l}, []leaseFinishUpdate{finishUpdate}, now)
	}
	if err != nil || matched == 1 {
		return matched == 1, err
	}
	// Nothing matched. Either the lease was lost, or a delayed batch has already applied this update.
	docs, err := s.readLeaseAndEntryKeys(ctx, s.latestReader, l.ExecutionID)
	if err != nil || !finishUpdate.wasApplied(docs[l.ExecutionID], false) {
		return false, err
	}
	return s.confirmOwnFinish(l, finishUpdate)
}

// confirmOwnFinish returns the result of an update that the document shows as applied, although no reply has confirmed
// it. If l has expired, another claimer may have taken the execution and acked the same entries. Reporting success
// could then hide from the caller of Complete that it had lost the lease, so the outcome is reported as unknown.
func (s *Store) confirmOwnFinish(l *Lease, finishUpdate leaseFinishUpdate) (done bool, err error) {
	if finishUpdate.unconfirmed != nil && document.Seconds(l.Until) <= s.now() {
		cause := errors.New("the reply was lost, and the expired lease may have been taken over")
		return false, &unknownOutcomeError{executionID: l.ExecutionID, retryCannotResolve: true, cause: cause}
	}
	return true, nil
}

func (s *Store) readLeaseAndEntryKeys(ctx context.Context, from reader, ids ...string) (map[string]bson.Raw, error) {
	byID := make(map[string]bson.Raw, len(ids))
	for _, batch := range mongox.SplitBatches(ids, estimateIDBytes) {
		docs, err := s.findByIDs(ctx, from, document.Query{Filter: document.AnyID(batch), Fields: document.PendingFields})
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			byID[rawbson.String(doc.Lookup("_id"))] = doc
		}
	}
	return byID, nil
}

// wasApplied infers from the document, read after this update was sent, whether the update took effect: the
// entries that it acks must be gone. If it acks nothing, the execution must be unleased. Another lease holder
// could have left the same state, which also counts as applied.
func (o leaseFinishUpdate) wasApplied(doc bson.Raw, replyLost bool) bool {
	free := document.LeaseOf(doc).Token == ""
	acked := o.ackedKeys
	// If the update's reply was lost, a commit may have armed an acked timer again before the document was
	// read. Finding that timer does not show that the update failed, so ignore timers.
	if free && (replyLost || o.mayBeApplied) {
		acked = slices.DeleteFunc(slices.Clone(acked), isTimerKey)
	}
	if len(acked) == 0 {
		return free
	}
	return !document.HasAnyPending(doc, acked)
}

// sendFinishUpdates finishes the leases in one bulk write, with one update per group of similar leases.
func (s *Store) sendFinishUpdates(ctx context.Context, leases []*Lease, finishUpdates []leaseFinishUpdate, now float64) (matched int, err error) {
	ctx, cancel := s.withOpTimeout(ctx)
	defer cancel()
	routing, err := s.executions.Routing(ctx)
	if err != nil {
		return 0, err
	}
	var writes []mongo.WriteModel
	for _, group := range groupCompatibleUpdates(leases, finishUpdates) {
		writes = append(writes, routing.Updates(len(group), document.OnlyID, func(from, to int) (bson.D, any) {
			return s.buildFinishUpdate(leases, finishUpdates, group[from:to], now)
		})...)
	}
	res, err := s.executions.UpdateUnordered(ctx, writes)
	if err != nil {
		if u := finishUpdates[0].unconfirmed; u != nil && writeMayHaveApplied(err) && !isDocumentFull(err) && !mongox.IsAccessDenied(err) {
			*u = true
		}
		return 0, err
	}
	return int(res.MatchedCount), nil
}

// buildFinishUpdate returns the filter and update that finish a group of leases, given by their indexes.
func (s *Store) buildFinishUpdate(leases []*Lease, finishUpdates []leaseFinishUpdate, group []int, now float64) (filter bson.D, update any) {
	acked := document.EmptyEntrySet(len(group), s.claims.completionsMatchByCommit.isAllowed(now))
	tokens := make([]string, 0, len(group))
	for _, i := range group {
		acked.Add(leases[i].ExecutionID, finishUpdates[i].ackedKeys, leases[i].observed)
		tokens = append(tokens, leases[i].Token)
	}
	tokens = slices.Compact(tokens)
	finishUpdate := finishUpdates[group[0]]
	rules := s.documentRulesForFinishingLease(leases[group[0]])
	if finishUpdate.allowsTimersDuringBackoff {
		rules = rules.WithSplitLeases()
	}
	if finishUpdate.acksAllEntries {
		return rules.AckAll(acked, tokens)
	}
	return document.HeldByAny(acked.IDs(), tokens), rules.FinishLease(acked, finishUpdate.newLeaseExpr, now, finishUpdate.isRelease)
}

// groupCompatibleUpdates groups the leases that one update statement can finish together, such as those that
// ack all their entries. Each group is a list of indexes into leases.
func groupCompatibleUpdates(leases []*Lease, finishUpdates []leaseFinishUpdate) (groups [][]int) {
	type groupKey struct {
		acksAll, acksAllTimers, released bool
		split                            bool
		unique                           int // nonzero for a lease that needs its own update
		// The field token keeps leases from different batch claims in separate updates. An update matches "ID in ids and
		// token in tokens", not pairs. If claims A and B shared an update, and B had taken over one of A's executions,
		// finishing A's lease would end B's.
		token string
	}
	var keys []groupKey
	byKey := map[groupKey][]int{}
	for i, finishUpdate := range finishUpdates {
		k := groupKey{unique: i + 1}
		switch {
		case finishUpdate.acksAllEntries:
			k = groupKey{acksAll: true, acksAllTimers: slices.ContainsFunc(finishUpdate.ackedKeys, isTimerKey)}
		case finishUpdate.isRelease && len(finishUpdate.ackedKeys) == 0:
			k = groupKey{released: true}
		case finishUpdate.newLeaseExpr == document.NoLease:
			k = groupKey{}
		}
		k.split = !finishUpdate.acksAllEntries && leases[i].mightRetryTimersApartFromEvents()
		if !leases[i].wasClaimedIndividually {
			k.token = leases[i].Token
		}
		if byKey[k] == nil {
			keys = append(keys, k)
		}
		byKey[k] = append(byKey[k], i)
	}
	size := func(i int) int {
		const idOccurrences = 8 // how often an execution ID appears in the update
		bytes := idOccurrences * estimateIDBytes(leases[i].ExecutionID)
		for _, k := range finishUpdates[i].ackedKeys {
			bytes += k.SizeInUpdate()
		}
		return bytes
	}
	for _, k := range keys {
		groups = append(groups, mongox.SplitBatches(byKey[k], size)...)
	}
	return groups
}

// canCompleteWithoutUpdatePipeline reports whether the lease can be completed by simply emptying the stored lists of
// entries, which is cheaper than removing each entry with an aggregation pipeline. For that, keys must include all events
// and spawns of the lease. It must also include either all timers, or no timer if the handlers have already removed them.
func canCompleteWithoutUpdatePipeline(l *Lease, keys []document.Key) bool {
	sequenced := len(l.Outbox) + len(l.Spawns)
	coversEntries := len(keys) == l.numEntries() || len(keys) == sequenced && !slices.ContainsFunc(keys, isTimerKey)
	coversTimers := l.hadNoTimersAtClaim || l.hasAllTimers && !l.hasSeparateTimerBackoff
	return coversEntries && coversTimers && !l.hasMoreDueEntries && sequenced <= document.MaxFastPathEntries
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
