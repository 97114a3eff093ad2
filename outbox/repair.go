package outbox

import (
	"context"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// A lane (handler and key) is stalled when its first unfinished delivery is waiting instead of pending. That
// can happen if a process crashes between two commands, or after a transaction that the caller started, for
// which the Store runs no post-commit step. Every write that could stall a lane marks the delivery as a
// suspect by setting suspect_since. Claims and the bus check the suspects once a second.

const (
	repairInterval = time.Second
	repairPageSize = 1000
	sweepInterval  = 5 * time.Minute // finds lanes stalled by manual edits, which set no suspect_since
)

// repairState records when the Store last checked for stalled lanes, in real time.
type repairState struct {
	mu          sync.Mutex
	lastRepair  time.Time
	lastSweep   time.Time
	sweepCursor string // lane after which the sweep resumes; empty between sweeps
}

// repairIfDue repairs stalled lanes at most once per repairInterval, and only logs errors.
func (s *Store) repairIfDue(ctx context.Context) {
	if !s.repairs.mu.TryLock() {
		return // another goroutine is already repairing
	}
	defer s.repairs.mu.Unlock()
	now := s.wallClock()
	if now.Sub(s.repairs.lastRepair) < repairInterval {
		return
	}
	s.repairs.lastRepair = now
	err := s.repairSuspects(ctx)
	if err == nil {
		err = s.sweepLanes(ctx, now)
	}
	if err != nil && ctx.Err() == nil {
		s.cfg.Logger.Warn("outbox: failed to repair stalled keys; a later claim will retry", "error", err)
	}
}

// repairSuspects checks the lane of every delivery with suspect_since, and promotes stalled heads.
func (s *Store) repairSuspects(ctx context.Context) error {
	filter := kv("suspect_since", kv("$exists", true))
	for {
		docs, err := s.find(ctx, s.deliveries, filter, options.Find().SetLimit(repairPageSize).
			SetSort(kv("suspect_since", 1, "_id", 1)).SetProjection(kv("waiting_lane", 1, "suspect_since", 1)))
		if err != nil || len(docs) == 0 {
			return err
		}
		lanes := setOf(fieldValues(docs, "waiting_lane"))
		delete(lanes, "")
		views, err := s.readLanes(ctx, mapKeys(lanes))
		if err != nil {
			return err
		}
		if err := s.promoteStalled(ctx, views); err != nil {
			return err
		}
		if _, err := s.updateDeliveries(ctx, clearSuspectUpdates(docs, views)...); err != nil || len(docs) < repairPageSize {
			return err
		}
		last := docs[len(docs)-1]
		since, id := last.Lookup("suspect_since"), last.Lookup("_id")
		filter = kv("suspect_since", kv("$gte", since), "$or", bson.A{
			kv("suspect_since", kv("$gt", since)), kv("suspect_since", since, "_id", kv("$gt", id)),
		})
	}
}

// clearSuspectUpdates returns updates that unset suspect_since in lanes that will progress unaided: the lane
// is not stalled, and no worker holds a lease that it could finish without having seen the suspect. Each
// update matches only the timestamp that was read, because a newer one needs its own check.
func clearSuspectUpdates(suspects []bson.Raw, views map[string]*laneView) (models []mongo.WriteModel) {
	marks, ids := make(map[string]bson.RawValue), make(map[string]bson.A) // keyed by the raw bytes of suspect_since
	for _, doc := range suspects {
		if v := views[asString(doc.Lookup("waiting_lane"))]; v == nil || !v.isStalled() && !v.hasLease() {
			mark := doc.Lookup("suspect_since")
			bytes := string(mark.Value)
			marks[bytes], ids[bytes] = mark, append(ids[bytes], doc.Lookup("_id"))
		}
	}
	for bytes, mark := range marks {
		models = append(models, mongo.NewUpdateManyModel().
			SetFilter(kv("_id", in(ids[bytes]), "suspect_since", mark)).SetUpdate(kv("$unset", kv("suspect_since", ""))))
	}
	return models
}

// sweepLanes checks one page of the lanes that have waiting deliveries, suspect or not. After the last page
// it pauses for sweepInterval.
func (s *Store) sweepLanes(ctx context.Context, now time.Time) error {
	r := &s.repairs
	if r.sweepCursor == "" && now.Sub(r.lastSweep) < sweepInterval {
		return nil
	}
	r.lastSweep = now
	docs, err := s.aggregate(ctx, append(firstWaitingPipeline(kv("$gt", r.sweepCursor)), kv("$limit", repairPageSize)))
	if err != nil {
		return err
	}
	lanes := fieldValues(docs, "_id")
	if err := s.promoteHeads(ctx, lanes); err != nil {
		return err
	}
	if r.sweepCursor = ""; len(lanes) == repairPageSize {
		r.sweepCursor = lanes[len(lanes)-1]
	}
	return nil
}
