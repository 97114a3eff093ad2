package outbox

import (
	"context"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
)

// Deliveries with the same handler and key form a queue and run one at a time. A queue is stalled if its
// first delivery still has the status "waiting", so that no worker can claim it. This can happen if a process
// crashes right after a write, or if the application commits without Store.Transaction.
//
// Every write that could stall a queue flags the delivery by setting its suspect_since field. Once a second,
// the Store checks the flagged deliveries and unblocks their queues. That costs time per flagged delivery, not per key.

const (
	stallRepairInterval            = time.Second
	stallRepairPageSize            = 1000
	fullScanForStalledKeysInterval = 5 * time.Minute  // how often every key is checked for deliveries left waiting, for example by a manual edit
	partialScanRepeatDelay         = 15 * time.Second // used instead of fullScanForStalledKeysInterval after a scan skipped a shard
)

// stallRepairState records when, by the wall clock, the Store last checked for stalled deliveries.
type stallRepairState struct {
	mu                           sync.Mutex
	lastRepairAt                 time.Time
	lastFullScanForStalledKeysAt time.Time
	scanSkippedShard             bool   // the current or last search for stalled queues has skipped a shard
	resumeScanAfterHandlerAndKey string // the "handler:key" queue after which the search for stalled queues resumes; empty between searches
}

// repairStalledKeyQueuesIfDue unblocks deliveries that are still waiting although all earlier ones with the
// same handler and key have finished. It runs at most once per stallRepairInterval, and only logs errors.
func (s *Store) repairStalledKeyQueuesIfDue(ctx context.Context) {
	if !s.stallRepair.mu.TryLock() {
		return // another goroutine is already repairing
	}
	defer s.stallRepair.mu.Unlock()
	now := s.wallClock()
	if now.Sub(s.stallRepair.lastRepairAt) < stallRepairInterval {
		return
	}
	s.stallRepair.lastRepairAt = now
	err := s.repairFlaggedKeyQueues(ctx, s.newPoller(false))
	if err == nil {
		err = s.repairNextPageOfKeyQueues(ctx, now)
	}
	if err != nil && ctx.Err() == nil {
		s.cfg.Logger.Warn("outbox: failed to check for keys whose next delivery is stalled after a crash; such events stay delayed until a later check succeeds", "error", err)
	}
}

// repairFlaggedKeyQueues unblocks deliveries that were left waiting with no unfinished delivery ahead of
// them. It checks only those with the flag suspect_since, which is set by writes that risk this situation.
func (s *Store) repairFlaggedKeyQueues(ctx context.Context, p *poller) error {
	if err := s.requireTopology(ctx); err != nil {
		return err
	}
	filter := kv("suspect_since", kv("$exists", true))
	for {
		docs, err := p.findDeliveries(ctx, sharding.Poll{
			Filter: filter, Sort: kv("suspect_since", 1, "_id", 1), Fields: kv("waiting_lane", 1, "suspect_since", 1, shardKeyField, 1), Limit: stallRepairPageSize,
		})
		if err != nil || len(docs) == 0 {
			return err
		}
		keyQueues := setOf(stringFieldValues(docs, "waiting_lane"))
		delete(keyQueues, "")
		snapshots, err := s.readKeyQueues(ctx, mapKeys(keyQueues))
		if err != nil {
			return err
		}
		if err := s.makeStalledDeliveriesPending(ctx, snapshots); err != nil {
			return err
		}
		if _, err := s.updateDeliveries(ctx, s.buildUpdatesToClearRepairFlags(docs, snapshots)...); err != nil || len(docs) < stallRepairPageSize {
			return err
		}
		last := docs[len(docs)-1]
		since := last.Lookup("suspect_since")
		id := last.Lookup("_id")
		filter = kv("suspect_since", kv("$gte", since), "$or", bson.A{
			kv("suspect_since", kv("$gt", since)), kv("suspect_since", since, "_id", kv("$gt", id)),
		})
	}
}

// buildUpdatesToClearRepairFlags returns updates that remove the flag suspect_since from deliveries that are not at risk of
// waiting forever. An update keeps the flag if another write has set it again in the meantime.
func (s *Store) buildUpdatesToClearRepairFlags(flagged []bson.Raw, snapshots map[string]*keyQueueSnapshot) (models []mongo.WriteModel) {
	// Group the deliveries by the flag's timestamp, so that each update can require an unchanged flag.
	marks := make(map[string]bson.RawValue)
	groups := make(map[string][]bson.Raw)
	for _, doc := range flagged {
		// Keep the flag if the queue was stalled, so that the next repair checks it again. Also keep the flag while a worker
		// holds a lease in the queue. That worker may have claimed its delivery before the flagged one was published. If it
		// crashed right after finishing its own delivery, only the flag would get the next one unblocked.
		if v := snapshots[rawbson.String(doc.Lookup("waiting_lane"))]; v == nil || !v.isStalled() && !v.hasLeasedDelivery() {
			mark := doc.Lookup("suspect_since")
			bytes := string(mark.Value)
			marks[bytes] = mark
			groups[bytes] = append(groups[bytes], doc)
		}
	}
	for bytes, mark := range marks {
		models = append(models, s.routing().Updates(len(groups[bytes]), s.routing().IDHint(), func(from, to int) (bson.D, any) {
			docs := groups[bytes][from:to]
			ids := mapSlice(docs, func(doc bson.Raw) bson.RawValue { return doc.Lookup("_id") }) // raw, because an _id may be damaged
			return s.filterByID(inOperatorCondition(ids), refOf(docs[0]), kv("suspect_since", mark)), kv("$unset", kv("suspect_since", ""))
		})...)
	}
	return models
}

// repairNextPageOfKeyQueues unblocks deliveries that were left waiting with no unfinished delivery ahead of
// them. Each call checks the next page of "handler:key" queues. After the last page, calls do nothing until
// fullScanForStalledKeysInterval has passed.
func (s *Store) repairNextPageOfKeyQueues(ctx context.Context, now time.Time) error {
	r := &s.stallRepair
	interval := fullScanForStalledKeysInterval
	if r.scanSkippedShard {
		interval = partialScanRepeatDelay
	}
	isFirstPage := r.resumeScanAfterHandlerAndKey == ""
	if isFirstPage && now.Sub(r.lastFullScanForStalledKeysAt) < interval {
		return nil
	}
	r.lastFullScanForStalledKeysAt = now
	p := s.newPoller(false)
	keyQueues, more, err := s.queries().readWaitingKeyQueues(ctx, p, r.resumeScanAfterHandlerAndKey)
	if err != nil {
		return err
	}
	r.scanSkippedShard = p.skippedShard.Load() || r.scanSkippedShard && !isFirstPage
	if err := s.unblockStalledKeyQueues(ctx, keyQueues); err != nil {
		return err
	}
	r.resumeScanAfterHandlerAndKey = ""
	if more {
		r.resumeScanAfterHandlerAndKey = keyQueues[len(keyQueues)-1]
		if handler, _, _ := strings.Cut(r.resumeScanAfterHandlerAndKey, ":"); s.pauses.lastRead()[handler].isPaused() {
			r.resumeScanAfterHandlerAndKey = handlerPrefixUpperBound(handler) // a paused backlog must not slow the other handlers' claims
		}
	}
	return nil
}
