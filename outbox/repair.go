package outbox

import (
	"context"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// Deliveries with the same handler and key form a queue and run one at a time. A queue is stalled if its
// first delivery still has the status "waiting", so that no worker can claim it. This can happen if a process
// crashes right after a write, or if the application commits without Store.Transaction.
//
// Every write that could stall a queue flags the delivery by setting its suspect_since field. Once a second,
// the Store checks the flagged deliveries and unblocks their queues.

const (
	stallRepairInterval            = time.Second
	stallRepairPageSize            = 1000
	fullScanForStalledKeysInterval = 5 * time.Minute // how often every key is checked for deliveries left waiting, for example by a manual edit
)

// stallRepairState records when, by the wall clock, the Store last checked for stalled deliveries.
type stallRepairState struct {
	mu                           sync.Mutex
	lastRepairAt                 time.Time
	lastFullScanForStalledKeysAt time.Time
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
	err := s.repairFlaggedKeyQueues(ctx)
	if err == nil {
		err = s.repairNextPageOfKeyQueues(ctx, now)
	}
	if err != nil && ctx.Err() == nil {
		s.cfg.Logger.Warn("outbox: failed to check for keys whose next delivery is stalled after a crash; such events stay delayed until a later check succeeds", "error", err)
	}
}

// repairFlaggedKeyQueues unblocks deliveries that were left waiting with no unfinished delivery ahead of
// them. It checks only those with the flag suspect_since, which is set by writes that risk this situation.
func (s *Store) repairFlaggedKeyQueues(ctx context.Context) error {
	filter := kv("suspect_since", kv("$exists", true))
	for {
		docs, err := s.find(ctx, s.deliveries, filter, options.Find().SetLimit(stallRepairPageSize).
			SetSort(kv("suspect_since", 1, "_id", 1)).SetProjection(kv("waiting_lane", 1, "suspect_since", 1)))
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
		if _, err := s.updateDeliveries(ctx, buildUpdatesToClearRepairFlags(docs, snapshots)...); err != nil || len(docs) < stallRepairPageSize {
			return err
		}
		last := docs[len(docs)-1]
		since, id := last.Lookup("suspect_since"), last.Lookup("_id")
		filter = kv("suspect_since", kv("$gte", since), "$or", bson.A{
			kv("suspect_since", kv("$gt", since)), kv("suspect_since", since, "_id", kv("$gt", id)),
		})
	}
}

// buildUpdatesToClearRepairFlags returns updates that unflag deliveries that are no longer at risk of waiting
// forever. The flag is the field suspect_since. It stays if another write has set it again in the meantime.
func buildUpdatesToClearRepairFlags(flagged []bson.Raw, snapshots map[string]*keyQueueSnapshot) (models []mongo.WriteModel) {
	marks, ids := make(map[string]bson.RawValue), make(map[string]bson.A) // group the IDs by the flag's timestamp, so that each update can require an unchanged flag
	for _, doc := range flagged {
		// Keep the flag while the queue's first delivery is needlessly waiting. Also keep it while a worker
		// holds a lease in the queue: that worker may not know about the flagged delivery, and may crash
		// after finishing its own, before it looks for newer ones.
		if v := snapshots[asString(doc.Lookup("waiting_lane"))]; v == nil || !v.isStalled() && !v.hasLeasedDelivery() {
			mark := doc.Lookup("suspect_since")
			bytes := string(mark.Value)
			marks[bytes], ids[bytes] = mark, append(ids[bytes], doc.Lookup("_id"))
		}
	}
	for bytes, mark := range marks {
		models = append(models, mongo.NewUpdateManyModel().
			SetFilter(kv("_id", inOperatorCondition(ids[bytes]), "suspect_since", mark)).SetUpdate(kv("$unset", kv("suspect_since", ""))))
	}
	return models
}

// repairNextPageOfKeyQueues unblocks deliveries that were left waiting with no unfinished delivery ahead of
// them. Each call checks the next page of "handler:key" queues. After the last page, calls do nothing until
// fullScanForStalledKeysInterval has passed.
func (s *Store) repairNextPageOfKeyQueues(ctx context.Context, now time.Time) error {
	r := &s.stallRepair
	if r.resumeScanAfterHandlerAndKey == "" && now.Sub(r.lastFullScanForStalledKeysAt) < fullScanForStalledKeysInterval {
		return nil
	}
	r.lastFullScanForStalledKeysAt = now
	docs, err := s.aggregateDeliveries(ctx, append(firstWaitingDeliveryPipeline(kv("$gt", r.resumeScanAfterHandlerAndKey)), kv("$limit", stallRepairPageSize)))
	if err != nil {
		return err
	}
	keyQueues := stringFieldValues(docs, "_id")
	if err := s.unblockStalledKeyQueues(ctx, keyQueues); err != nil {
		return err
	}
	if r.resumeScanAfterHandlerAndKey = ""; len(keyQueues) == stallRepairPageSize {
		r.resumeScanAfterHandlerAndKey = keyQueues[len(keyQueues)-1]
	}
	return nil
}
