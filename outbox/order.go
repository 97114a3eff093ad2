package outbox

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Each handler receives the events of a key one at a time, in commit order:
//
//   - Append increments the key's counter in the publisher's transaction and stores the result as the
//     delivery's sequence number. Two open transactions on one key conflict and the second restarts, so
//     sequence numbers increase in commit order.
//   - The deliveries of one handler and key form a queue called a lane. Only its first unfinished delivery is
//     claimable: that delivery is pending and has the fields due_at, which claims query, and active_lane. The
//     others are waiting and have the field waiting_lane.
//   - The command that finishes a delivery also promotes the next one from waiting to pending.
//   - A claim reads the lane after leasing a delivery, and releases the delivery if an earlier one is
//     unfinished or another one has an unexpired lease. An early promotion is therefore harmless. A missed
//     promotion stalls the lane until the periodic repair (repair.go).

// laneName returns the name of the ordered queue for a handler and key, or "" if key is empty.
func laneName(handler, key string) string {
	if key == "" {
		return ""
	}
	return handler + ":" + key
}

// laneSnapshot is the state of a lane, the ordered queue of deliveries for one handler and key.
type laneSnapshot struct {
	firstWaitingID       string // empty if no delivery is waiting
	firstWaitingSequence int64
	firstWaitingDueAt    time.Time
	pendingOrLeased      []storedDelivery // pending and processing deliveries
}

// deliveryBlockReason is the reason why a delivery may not run yet.
type deliveryBlockReason int

const (
	notBlocked              deliveryBlockReason = iota
	blockedByPredecessor                        // an earlier delivery with the same handler and key is unfinished
	blockedBySuccessorLease                     // a later delivery with the same handler and key has an unexpired lease
)

// blockReasonFor returns why d may not run, or notBlocked if it may.
func (v *laneSnapshot) blockReasonFor(d storedDelivery, now time.Time) deliveryBlockReason {
	reason := notBlocked
	for _, other := range v.pendingOrLeased {
		switch {
		case other.id == d.id:
		case other.sequence < d.sequence:
			return blockedByPredecessor
		case other.status == statusProcessing && other.dueAt.After(now):
			reason = blockedBySuccessorLease
		}
	}
	if v.firstWaitingID != "" && v.firstWaitingSequence < d.sequence {
		return blockedByPredecessor
	}
	return reason
}

// hasCompetingLease reports whether another delivery with the same handler and key has an unexpired lease
// that takes precedence over the delivery own. An earlier delivery always takes precedence. A later one does
// so only if own was requeued, because the later one may have been claimed while own was a dead letter.
func (v *laneSnapshot) hasCompetingLease(own storedDelivery, now time.Time) bool {
	return slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool {
		return d.id != own.id && d.status == statusProcessing && d.dueAt.After(now) && (d.sequence < own.sequence || own.requeueCount > 0)
	})
}

// isStalled reports whether the first unfinished delivery is still waiting, so that no worker can claim it.
func (v *laneSnapshot) isStalled() bool {
	return v.firstWaitingID != "" && !slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool { return d.sequence <= v.firstWaitingSequence })
}

// hasLeasedDelivery reports whether a delivery of this handler and key has a lease, expired or not.
func (v *laneSnapshot) hasLeasedDelivery() bool {
	return slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool { return d.status == statusProcessing })
}

// readLanes returns a snapshot of each lane (the queue of one handler and key). Each lane is read in a single
// command whose cost does not depend on the number of waiting deliveries. Deliveries without a key that match
// one of the unkeyed filters are returned under the name "".
func (s *Store) readLanes(ctx context.Context, lanes []string, unkeyed ...bson.D) (map[string]*laneSnapshot, error) {
	views := make(map[string]*laneSnapshot, len(lanes)+1)
	var distinct []string
	for _, lane := range lanes {
		if views[lane] == nil {
			distinct, views[lane] = append(distinct, lane), &laneSnapshot{}
		}
	}
	var commands [][]bson.A
	for _, chunk := range splitIntoCommandBatches(distinct) {
		commands = append(commands, []bson.A{firstWaitingDeliveryPipeline(inCondition(chunk)), {kv("$match", kv("active_lane", inCondition(chunk)))}})
	}
	for _, filter := range unkeyed {
		if commands == nil {
			commands = [][]bson.A{nil}
		}
		commands[0], views[""] = append(commands[0], bson.A{kv("$match", filter)}), &laneSnapshot{}
	}
	for _, pipelines := range commands {
		docs, err := s.aggregateDeliveries(ctx, pipelines...)
		if err != nil {
			return views, err
		}
		fillLaneSnapshots(views, docs)
	}
	return views, nil
}

// fillLaneSnapshots adds each fetched document to the snapshot for its handler and key.
func fillLaneSnapshots(views map[string]*laneSnapshot, docs []bson.Raw) {
	for _, doc := range docs {
		if first := doc.Lookup("first"); first.Type == 0 {
			if v := views[asString(doc.Lookup("active_lane"))]; v != nil {
				v.pendingOrLeased = append(v.pendingOrLeased, decodeDelivery(doc))
			}
		} else if v := views[asString(doc.Lookup("_id"))]; v != nil {
			v.firstWaitingID, v.firstWaitingDueAt = asString(first), asTime(doc.Lookup("due"))
			var hasSequence bool
			if v.firstWaitingSequence, hasSequence = doc.Lookup("sequence").AsInt64OK(); !hasSequence {
				v.firstWaitingSequence = math.MaxInt64 // a damaged sequence number must not block valid deliveries
			}
		}
	}
}

// firstWaitingDeliveryPipeline returns a pipeline that finds the first waiting delivery of each matching lane
// (handler and key), reading one index key per lane.
func firstWaitingDeliveryPipeline(lanes bson.D) bson.A {
	return bson.A{
		kv("$match", kv("waiting_lane", lanes)),
		kv("$sort", kv("waiting_lane", 1, "sequence", 1)),
		kv("$group", kv("_id", "$waiting_lane",
			"sequence", kv("$first", "$sequence"), "first", kv("$first", "$_id"), "due", kv("$first", "$available_at"))),
	}
}

// unblockStalledLanes ensures that the first unfinished delivery of each handler and key is not waiting.
func (s *Store) unblockStalledLanes(ctx context.Context, lanes []string) error {
	views, err := s.readLanes(ctx, lanes)
	if err != nil {
		return err
	}
	return s.promoteStalledDeliveries(ctx, views)
}

// promoteStalledDeliveries makes waiting deliveries pending if no unfinished delivery with the same handler
// and key precedes them, and wakes their handlers.
func (s *Store) promoteStalledDeliveries(ctx context.Context, views map[string]*laneSnapshot) error {
	var heads []string
	var dues []time.Time
	handlers := make(map[string]bool)
	for _, v := range views {
		if v.isStalled() {
			handler, _, _ := strings.Cut(v.firstWaitingID, ":")
			heads, dues, handlers[handler] = append(heads, v.firstWaitingID), append(dues, v.firstWaitingDueAt), true
		}
	}
	_, err := s.updateDeliveries(ctx, waitingToPendingUpdates(heads)...)
	s.claimScans.rewindScanStarts(dues...) // even after an error, because the write may have been applied
	if err == nil {
		s.wakeLocalHandlers(handlers, false)
	}
	return err
}

func waitingToPendingUpdates(ids []string) []mongo.WriteModel {
	return mapSlice(splitIntoCommandBatches(ids), func(chunk []string) mongo.WriteModel {
		return mongo.NewUpdateManyModel().
			SetFilter(kv("_id", inCondition(chunk), "status", statusWaiting)).
			SetUpdate(bson.A{
				kv("$set", kv("status", statusPending, "due_at", availableAtExpr(), "active_lane", "$waiting_lane")),
				kv("$unset", bson.A{"waiting_lane", "suspect_since"}),
			})
	})
}

// pendingToWaitingUpdate returns the update that moves a delivery back to waiting. It flags the delivery for
// the periodic repair (suspect_since), because the preceding delivery may already have finished.
func pendingToWaitingUpdate(id string, now time.Time) mongo.WriteModel {
	return mongo.NewUpdateOneModel().
		SetFilter(kv("_id", id, "status", statusPending, "active_lane", kv("$exists", true))).
		SetUpdate(bson.A{
			kv("$set", kv("status", statusWaiting, "waiting_lane", "$active_lane", "suspect_since", now)),
			kv("$unset", bson.A{"due_at", "active_lane"}),
		})
}

// availableAtExpr returns an aggregation expression for available_at. A damaged value yields the epoch,
// because a delivery without a valid due time would never be claimed.
func availableAtExpr() bson.D {
	isDate := kv("$eq", bson.A{kv("$type", "$available_at"), "date"})
	return kv("$cond", bson.A{isDate, "$available_at", time.UnixMilli(0)})
}
