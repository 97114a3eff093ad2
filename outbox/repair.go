package outbox

import (
	"context"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// A key queue (the deliveries of one handler and key) is stalled if its first unfinished delivery is waiting
// instead of pending, so that no worker can claim it. The Store normally fixes this right after a write. It
// cannot if the process crashes, or if the application commits the transaction without Store.Transaction.
//
// Every write that could stall a queue flags the delivery by setting its suspect_since field. Claims and the
// bus check the flagged deliveries once a second.

const (
	stallRepairInterval    = time.Second
	stallRepairPageSize    = 1000
	fullStallCheckInterval = 5 * time.Minute // how often all keys are checked, because a manual edit can stall a key without setting suspect_since
)

// stallRepairState records when, by the wall clock, the Store last checked for stalled deliveries.
type stallRepairState struct {
	mu                  sync.Mutex
	lastRepairAt        time.Time
	lastFullCheckAt     time.Time
	lastCheckedKeyQueue string // "handler:key" after which the check of all keys resumes; empty if none is in progress
}

// repairStalledKeyQueuesIfDue makes waiting deliveries pending if no unfinished delivery with the same handler
// and key precedes them. It runs at most once per stallRepairInterval, and only logs errors.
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
		s.cfg.Logger.Warn("outbox: failed to repair stalled keys; a later claim will retry", "error", err)
	}
}

// repairFlaggedKeyQueues unblocks the stalled queues ("handler:key") among those flagged for a check. A queue
// is flagged if one of its deliveries has the field suspect_since.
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
		if err := s.promoteStalledDeliveries(ctx, snapshots); err != nil {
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

// buildUpdatesToClearRepairFlags returns updates that remove suspect_since from deliveries that the periodic
// repair no longer needs to check.
//
// The flag stays if the delivery's queue is stalled. It also stays while a delivery in the queue is leased,
// because that worker could finish without noticing the flagged delivery. A flag that was set again since it
// was read stays too, because it needs a new check.
func buildUpdatesToClearRepairFlags(flagged []bson.Raw, snapshots map[string]*keyQueueSnapshot) (models []mongo.WriteModel) {
	marks, ids := make(map[string]bson.RawValue), make(map[string]bson.A) // keyed by the raw bytes of suspect_since
	for _, doc := range flagged {
		if v := snapshots[asString(doc.Lookup("waiting_lane"))]; v == nil || !v.isStalled() && !v.hasLeasedDelivery() {
			mark := doc.Lookup("suspect_since")
			bytes := string(mark.Value)
			marks[bytes], ids[bytes] = mark, append(ids[bytes], doc.Lookup("_id"))
		}
	}
	for bytes, mark := range marks {
		models = append(models, mongo.NewUpdateManyModel().
			SetFilter(kv("_id", inCondition(ids[bytes]), "suspect_since", mark)).SetUpdate(kv("$unset", kv("suspect_since", ""))))
	}
	return models
}

// repairNextPageOfKeyQueues continues a slow pass over all queues of waiting deliveries, flagged for repair
// or not. Each call checks one page of queues and unblocks the stalled ones. The next pass starts
// fullStallCheckInterval after the last page.
func (s *Store) repairNextPageOfKeyQueues(ctx context.Context, now time.Time) error {
	r := &s.stallRepair
	if r.lastCheckedKeyQueue == "" && now.Sub(r.lastFullCheckAt) < fullStallCheckInterval {
		return nil
	}
	r.lastFullCheckAt = now
	docs, err := s.aggregateDeliveries(ctx, append(firstWaitingDeliveryPipeline(kv("$gt", r.lastCheckedKeyQueue)), kv("$limit", stallRepairPageSize)))
	if err != nil {
		return err
	}
	keyQueues := stringFieldValues(docs, "_id")
	if err := s.unblockStalledKeyQueues(ctx, keyQueues); err != nil {
		return err
	}
	if r.lastCheckedKeyQueue = ""; len(keyQueues) == stallRepairPageSize {
		r.lastCheckedKeyQueue = keyQueues[len(keyQueues)-1]
	}
	return nil
}
