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
//   - The deliveries of one handler and key form a lane. Only the head, its first unfinished delivery, is
//     claimable: it is pending and has due_at, which puts it in the claim index, and active_lane. The others
//     are waiting and have waiting_lane.
//   - The command that finishes a delivery also promotes its successor from waiting to pending.
//   - A claim reads the lane after leasing a delivery, and releases the delivery if an earlier one is
//     unfinished or another one has an unexpired lease. An early promotion is therefore harmless. A missed
//     promotion stalls the lane until a repair (repair.go).

// laneName returns the name of the ordered queue for a handler and key, or "" if key is empty.
func laneName(handler, key string) string {
	if key == "" {
		return ""
	}
	return handler + ":" + key
}

// laneView is a snapshot of a lane, the ordered queue of one handler and key.
type laneView struct {
	nextID       string           // first waiting delivery; empty if none is waiting
	nextSequence int64            // sequence number of the delivery nextID
	nextDue      time.Time        // when the delivery nextID becomes due
	active       []storedDelivery // pending and processing deliveries
}

// blockReason is the reason why a delivery may not run yet.
type blockReason int

const (
	notBlocked           blockReason = iota
	blockedByPredecessor             // an earlier delivery with the same handler and key is unfinished
	blockedByLease                   // a later delivery with the same handler and key has an unexpired lease
)

// blockReasonFor returns why d may not run, or notBlocked if it may.
func (v *laneView) blockReasonFor(d storedDelivery, now time.Time) blockReason {
	reason := notBlocked
	for _, other := range v.active {
		switch {
		case other.id == d.id:
		case other.sequence < d.sequence:
			return blockedByPredecessor
		case other.status == statusProcessing && other.dueAt.After(now):
			reason = blockedByLease
		}
	}
	if v.nextID != "" && v.nextSequence < d.sequence {
		return blockedByPredecessor
	}
	return reason
}

// isLeasedByOther reports whether another delivery in the lane has an unexpired lease that takes precedence
// over own. A later delivery normally does not, because its claim sees the unfinished own and releases it.
// The exception is a requeued own, which was dead when the later delivery may have been claimed.
func (v *laneView) isLeasedByOther(own storedDelivery, now time.Time) bool {
	return slices.ContainsFunc(v.active, func(d storedDelivery) bool {
		return d.id != own.id && d.status == statusProcessing && d.dueAt.After(now) && (d.sequence < own.sequence || own.requeues > 0)
	})
}

// isStalled reports whether the lane's first unfinished delivery is waiting, with no worker to promote it.
func (v *laneView) isStalled() bool {
	return v.nextID != "" && !slices.ContainsFunc(v.active, func(d storedDelivery) bool { return d.sequence <= v.nextSequence })
}

// hasLease reports whether any delivery in the lane is leased, even if the lease has expired.
func (v *laneView) hasLease() bool {
	return slices.ContainsFunc(v.active, func(d storedDelivery) bool { return d.status == statusProcessing })
}

// readLanes returns a view of each lane, each read in a single command whose cost does not depend on the
// number of waiting deliveries. Deliveries without a key that match an unkeyed filter are returned in the
// view named "".
func (s *Store) readLanes(ctx context.Context, lanes []string, unkeyed ...bson.D) (map[string]*laneView, error) {
	views := make(map[string]*laneView, len(lanes)+1)
	var distinct []string
	for _, lane := range lanes {
		if views[lane] == nil {
			distinct, views[lane] = append(distinct, lane), &laneView{}
		}
	}
	var commands [][]bson.A
	for _, chunk := range splitNames(distinct) {
		commands = append(commands, []bson.A{firstWaitingPipeline(in(chunk)), {kv("$match", kv("active_lane", in(chunk)))}})
	}
	for _, filter := range unkeyed {
		if commands == nil {
			commands = [][]bson.A{nil}
		}
		commands[0], views[""] = append(commands[0], bson.A{kv("$match", filter)}), &laneView{}
	}
	for _, pipelines := range commands {
		docs, err := s.aggregate(ctx, pipelines...)
		if err != nil {
			return views, err
		}
		fillViews(views, docs)
	}
	return views, nil
}

// fillViews distributes the documents that readLanes fetched to the views of their lanes.
func fillViews(views map[string]*laneView, docs []bson.Raw) {
	for _, doc := range docs {
		if first := doc.Lookup("first"); first.Type == 0 {
			if v := views[asString(doc.Lookup("active_lane"))]; v != nil {
				v.active = append(v.active, decodeDelivery(doc))
			}
		} else if v := views[asString(doc.Lookup("_id"))]; v != nil {
			v.nextID, v.nextDue = asString(first), asTime(doc.Lookup("due"))
			var hasSequence bool
			if v.nextSequence, hasSequence = doc.Lookup("sequence").AsInt64OK(); !hasSequence {
				v.nextSequence = math.MaxInt64 // a damaged sequence number must not block valid deliveries
			}
		}
	}
}

// firstWaitingPipeline returns a pipeline that finds the first waiting delivery of each matching lane,
// reading one index key per lane.
func firstWaitingPipeline(lanes bson.D) bson.A {
	return bson.A{
		kv("$match", kv("waiting_lane", lanes)),
		kv("$sort", kv("waiting_lane", 1, "sequence", 1)),
		kv("$group", kv("_id", "$waiting_lane",
			"sequence", kv("$first", "$sequence"), "first", kv("$first", "$_id"), "due", kv("$first", "$available_at"))),
	}
}

// promoteHeads reads the lanes and makes each lane's first unfinished delivery pending if it is waiting.
func (s *Store) promoteHeads(ctx context.Context, lanes []string) error {
	views, err := s.readLanes(ctx, lanes)
	if err != nil {
		return err
	}
	return s.promoteStalled(ctx, views)
}

// promoteStalled makes the first waiting delivery of each stalled lane pending, and wakes its handler.
func (s *Store) promoteStalled(ctx context.Context, views map[string]*laneView) error {
	var heads []string
	var dues []time.Time
	handlers := make(map[string]bool)
	for _, v := range views {
		if v.isStalled() {
			handler, _, _ := strings.Cut(v.nextID, ":")
			heads, dues, handlers[handler] = append(heads, v.nextID), append(dues, v.nextDue), true
		}
	}
	_, err := s.updateDeliveries(ctx, promoteUpdates(heads)...)
	s.scans.lowerMarks(dues...) // even after an error, because the write may have been applied
	if err == nil {
		s.wakeLocal(handlers, false)
	}
	return err
}

// promoteUpdates returns the updates that move deliveries from waiting to pending.
func promoteUpdates(ids []string) []mongo.WriteModel {
	return mapSlice(splitNames(ids), func(chunk []string) mongo.WriteModel {
		return mongo.NewUpdateManyModel().
			SetFilter(kv("_id", in(chunk), "status", statusWaiting)).
			SetUpdate(bson.A{
				kv("$set", kv("status", statusPending, "due_at", availableAtExpr(), "active_lane", "$waiting_lane")),
				kv("$unset", bson.A{"waiting_lane", "suspect_since"}),
			})
	})
}

// demoteUpdate returns the update that moves a pending delivery back to waiting. It sets suspect_since,
// because the worker that finished the predecessor may already have checked the lane for waiting deliveries.
func demoteUpdate(id string, now time.Time) mongo.WriteModel {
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
