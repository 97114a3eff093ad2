package outbox

import (
	"context"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// A lane (the queue of one handler and key) is stalled when its first unfinished delivery is waiting instead
// of pending. Causes are a crash between two commands, and a transaction that the caller started, for which
// the Store runs no post-commit step. Every write that could stall a lane flags the delivery for repair by
// setting suspect_since. Claims and the bus check the flagged deliveries once a second.

const (
	stallRepairInterval    = time.Second
	stallRepairPageSize    = 1000
	fullStallCheckInterval = 5 * time.Minute // a check of all keys finds those stalled by manual edits, which flag no delivery for repair
)

// stallRepairState records when, by the wall clock, the Store last checked for stalled deliveries.
type stallRepairState struct {
	mu                   sync.Mutex
	lastRepairAt         time.Time
	lastFullCheckAt      time.Time
	fullCheckResumeAfter string // "handler:key" after which the check of all keys resumes; empty if none is in progress
}

// repairStalledLanesIfDue makes waiting deliveries pending if no unfinished delivery with the same handler
// and key precedes them. It runs at most once per stallRepairInterval, and only logs errors.
func (s *Store) repairStalledLanesIfDue(ctx context.Context) {
	if !s.stallRepair.mu.TryLock() {
		return // another goroutine is already repairing
	}
	defer s.stallRepair.mu.Unlock()
	now := s.wallClock()
	if now.Sub(s.stallRepair.lastRepairAt) < stallRepairInterval {
		return
	}
	s.stallRepair.lastRepairAt = now
	err := s.repairFlaggedLanes(ctx)
	if err == nil {
		err = s.repairNextPageOfLanes(ctx, now)
	}
	if err != nil && ctx.Err() == nil {
		s.cfg.Logger.Warn("outbox: failed to repair stalled keys; a later claim will retry", "error", err)
	}
}

// repairFlaggedLanes unblocks the key of each delivery that is flagged as possibly stalled (suspect_since).
func (s *Store) repairFlaggedLanes(ctx context.Context) error {
	filter := kv("suspect_since", kv("$exists", true))
	for {
		docs, err := s.find(ctx, s.deliveries, filter, options.Find().SetLimit(stallRepairPageSize).
			SetSort(kv("suspect_since", 1, "_id", 1)).SetProjection(kv("waiting_lane", 1, "suspect_since", 1)))
		if err != nil || len(docs) == 0 {
			return err
		}
		lanes := setOf(stringFieldValues(docs, "waiting_lane"))
		delete(lanes, "")
		views, err := s.readLanes(ctx, mapKeys(lanes))
		if err != nil {
			return err
		}
		if err := s.promoteStalledDeliveries(ctx, views); err != nil {
			return err
		}
		if _, err := s.updateDeliveries(ctx, clearRepairFlagUpdates(docs, views)...); err != nil || len(docs) < stallRepairPageSize {
			return err
		}
		last := docs[len(docs)-1]
		since, id := last.Lookup("suspect_since"), last.Lookup("_id")
		filter = kv("suspect_since", kv("$gte", since), "$or", bson.A{
			kv("suspect_since", kv("$gt", since)), kv("suspect_since", since, "_id", kv("$gt", id)),
		})
	}
}

// clearRepairFlagUpdates returns updates that remove the repair flag (suspect_since) from deliveries whose
// key is neither stalled nor leased. A lease holder could still finish without seeing the flagged delivery.
// Each update matches only the timestamp that was read, because a newer flag needs its own check.
func clearRepairFlagUpdates(flagged []bson.Raw, views map[string]*laneSnapshot) (models []mongo.WriteModel) {
	marks, ids := make(map[string]bson.RawValue), make(map[string]bson.A) // keyed by the raw bytes of suspect_since
	for _, doc := range flagged {
		if v := views[asString(doc.Lookup("waiting_lane"))]; v == nil || !v.isStalled() && !v.hasLeasedDelivery() {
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

// repairNextPageOfLanes unblocks stalled deliveries in the next page of all lanes (handler and key), whether
// or not they are flagged for repair. After the last page it pauses for fullStallCheckInterval.
func (s *Store) repairNextPageOfLanes(ctx context.Context, now time.Time) error {
	r := &s.stallRepair
	if r.fullCheckResumeAfter == "" && now.Sub(r.lastFullCheckAt) < fullStallCheckInterval {
		return nil
	}
	r.lastFullCheckAt = now
	docs, err := s.aggregateDeliveries(ctx, append(firstWaitingDeliveryPipeline(kv("$gt", r.fullCheckResumeAfter)), kv("$limit", stallRepairPageSize)))
	if err != nil {
		return err
	}
	lanes := stringFieldValues(docs, "_id")
	if err := s.unblockStalledLanes(ctx, lanes); err != nil {
		return err
	}
	if r.fullCheckResumeAfter = ""; len(lanes) == stallRepairPageSize {
		r.fullCheckResumeAfter = lanes[len(lanes)-1]
	}
	return nil
}
