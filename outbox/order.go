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

// Each handler receives the events of a key one at a time, in commit order.
//
// The deliveries of one handler and one ordering key form a key queue, named "handler:key". The stored fields
// call it a lane: active_lane and waiting_lane both hold the queue's name.
//
//   - Append increments the key's counter in the publisher's transaction. The result is the delivery's
//     sequence number. Two open transactions on one key conflict and the second restarts, so sequence numbers
//     increase in commit order.
//   - Only the first unfinished delivery of a queue can be claimed. It is pending and has the fields
//     active_lane and due_at, which claims query. The later deliveries are waiting and have the field
//     waiting_lane.
//   - The command that finishes a delivery also changes the next one from waiting to pending.
//   - A claim reads the queue after leasing a delivery. It releases the delivery if an earlier one is
//     unfinished or another one has an unexpired lease. A delivery that becomes pending too early is
//     therefore harmless.
//   - A delivery that is wrongly left waiting stalls its queue until the periodic repair (repair.go).

// keyQueueName returns the name of the queue of deliveries for a handler and key, or "" if key is empty.
func keyQueueName(handler, key string) string {
	if key == "" {
		return ""
	}
	return handler + ":" + key
}

type keyQueueSnapshot struct {
	firstWaitingID       string // empty if no delivery is waiting
	firstWaitingSequence int64
	firstWaitingDueAt    time.Time
	pendingOrLeased      []storedDelivery // pending and processing deliveries
}

type deliveryBlockReason int

const (
	notBlocked                    deliveryBlockReason = iota
	blockedByPredecessor                              // an earlier delivery with the same handler and key is unfinished
	blockedByLeaseOfLaterDelivery                     // a later delivery with the same handler and key has an unexpired lease
)

func (v *keyQueueSnapshot) blockReasonFor(d storedDelivery, now time.Time) deliveryBlockReason {
	reason := notBlocked
	for _, other := range v.pendingOrLeased {
		switch {
		case other.id == d.id:
		case other.sequence < d.sequence:
			return blockedByPredecessor
		case other.status == statusProcessing && other.dueAt.After(now):
			reason = blockedByLeaseOfLaterDelivery
		}
	}
	if v.firstWaitingID != "" && v.firstWaitingSequence < d.sequence {
		return blockedByPredecessor
	}
	return reason
}

// hasCompetingLease reports whether another delivery with the same handler and key may be running, so that
// the given delivery must not run. Normally only earlier deliveries count. If the given delivery is a
// requeued dead letter, later ones count too, because they were free to start while it was dead.
func (v *keyQueueSnapshot) hasCompetingLease(own storedDelivery, now time.Time) bool {
	return slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool {
		return d.id != own.id && d.status == statusProcessing && d.dueAt.After(now) && (d.sequence < own.sequence || own.requeueCount > 0)
	})
}

// isStalled reports whether the first unfinished delivery has the status "waiting" although nothing is ahead
// of it. Claims ignore that status, so the queue cannot advance.
func (v *keyQueueSnapshot) isStalled() bool {
	return v.firstWaitingID != "" && !slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool { return d.sequence <= v.firstWaitingSequence })
}

// hasLeasedDelivery reports whether a delivery of this handler and key has a lease, expired or not.
func (v *keyQueueSnapshot) hasLeasedDelivery() bool {
	return slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool { return d.status == statusProcessing })
}

// readKeyQueues returns a snapshot of each named queue ("handler:key"). Each queue is read in a single
// command, whose cost does not depend on the queue's length. Deliveries without a key belong to no queue;
// those that match unkeyedFilters are returned under the name "".
func (s *Store) readKeyQueues(ctx context.Context, keyQueues []string, unkeyedFilters ...bson.D) (map[string]*keyQueueSnapshot, error) {
	snapshots := make(map[string]*keyQueueSnapshot, len(keyQueues)+1)
	var distinct []string
	for _, keyQueue := range keyQueues {
		if snapshots[keyQueue] == nil {
			distinct, snapshots[keyQueue] = append(distinct, keyQueue), &keyQueueSnapshot{}
		}
	}
	var commands [][]bson.A
	for _, chunk := range splitIntoCommandBatches(distinct) {
		commands = append(commands, []bson.A{firstWaitingDeliveryPipeline(inOperatorCondition(chunk)), {kv("$match", kv("active_lane", inOperatorCondition(chunk)))}})
	}
	for _, filter := range unkeyedFilters {
		if commands == nil {
			commands = [][]bson.A{nil}
		}
		commands[0], snapshots[""] = append(commands[0], bson.A{kv("$match", filter)}), &keyQueueSnapshot{}
	}
	for _, pipelines := range commands {
		docs, err := s.aggregateDeliveries(ctx, pipelines...)
		if err != nil {
			return snapshots, err
		}
		fillKeyQueueSnapshots(snapshots, docs)
	}
	return snapshots, nil
}

func fillKeyQueueSnapshots(snapshots map[string]*keyQueueSnapshot, docs []bson.Raw) {
	for _, doc := range docs {
		if first := doc.Lookup("first"); first.Type == 0 {
			if v := snapshots[asString(doc.Lookup("active_lane"))]; v != nil {
				v.pendingOrLeased = append(v.pendingOrLeased, decodeDelivery(doc))
			}
		} else if v := snapshots[asString(doc.Lookup("_id"))]; v != nil {
			v.firstWaitingID, v.firstWaitingDueAt = asString(first), asTime(doc.Lookup("due"))
			var hasSequence bool
			if v.firstWaitingSequence, hasSequence = doc.Lookup("sequence").AsInt64OK(); !hasSequence {
				v.firstWaitingSequence = math.MaxInt64 // a damaged sequence number must not block valid deliveries
			}
		}
	}
}

// firstWaitingDeliveryPipeline returns a pipeline that finds the first waiting delivery of each queue whose
// name ("handler:key") matches nameCondition. It reads one index key per queue.
func firstWaitingDeliveryPipeline(nameCondition bson.D) bson.A {
	return bson.A{
		kv("$match", kv("waiting_lane", nameCondition)),
		kv("$sort", kv("waiting_lane", 1, "sequence", 1)),
		kv("$group", kv("_id", "$waiting_lane",
			"sequence", kv("$first", "$sequence"), "first", kv("$first", "$_id"), "due", kv("$first", "$available_at"))),
	}
}

// unblockStalledKeyQueues makes the first unfinished delivery of each named queue ("handler:key") pending if
// it is still waiting.
func (s *Store) unblockStalledKeyQueues(ctx context.Context, keyQueues []string) error {
	snapshots, err := s.readKeyQueues(ctx, keyQueues)
	if err != nil {
		return err
	}
	return s.makeStalledDeliveriesPending(ctx, snapshots)
}

// makeStalledDeliveriesPending makes a waiting delivery claimable if all earlier deliveries with the same handler
// and key have finished. It then wakes the handlers.
func (s *Store) makeStalledDeliveriesPending(ctx context.Context, snapshots map[string]*keyQueueSnapshot) error {
	var heads []string
	var dues []time.Time
	handlers := make(map[string]bool)
	for _, v := range snapshots {
		if v.isStalled() {
			handler, _, _ := strings.Cut(v.firstWaitingID, ":")
			heads, dues, handlers[handler] = append(heads, v.firstWaitingID), append(dues, v.firstWaitingDueAt), true
		}
	}
	_, err := s.updateDeliveries(ctx, waitingToPendingUpdates(heads)...)
	s.claimScans.lowerScanStartToInclude(dues...) // even after an error, because the write may have been applied
	if err == nil {
		s.wakeLocalHandlers(handlers, false)
	}
	return err
}

func waitingToPendingUpdates(ids []string) []mongo.WriteModel {
	return mapSlice(splitIntoCommandBatches(ids), func(chunk []string) mongo.WriteModel {
		return mongo.NewUpdateManyModel().
			SetFilter(kv("_id", inOperatorCondition(chunk), "status", statusWaitingForPredecessor)).
			SetUpdate(bson.A{
				kv("$set", kv("status", statusPending, "due_at", availableAtExpr(), "active_lane", "$waiting_lane")),
				kv("$unset", bson.A{"waiting_lane", "suspect_since"}),
			})
	})
}

// pendingToWaitingUpdate returns the update that makes a delivery wait again for an earlier one with the same
// key. If the earlier one finishes just before this update, nothing would end the wait. The update therefore
// sets suspect_since, a flag that makes the Store recheck the delivery every second.
func pendingToWaitingUpdate(id string, now time.Time) mongo.WriteModel {
	return mongo.NewUpdateOneModel().
		SetFilter(kv("_id", id, "status", statusPending, "active_lane", kv("$exists", true))).
		SetUpdate(bson.A{
			kv("$set", kv("status", statusWaitingForPredecessor, "waiting_lane", "$active_lane", "suspect_since", now)),
			kv("$unset", bson.A{"due_at", "active_lane"}),
		})
}

// availableAtExpr returns an expression for the earliest time at which a delivery may run (available_at). If
// that field is not a date, the expression yields 1970, so that the delivery can still be claimed.
func availableAtExpr() bson.D {
	isDate := kv("$eq", bson.A{kv("$type", "$available_at"), "date"})
	return kv("$cond", bson.A{isDate, "$available_at", time.UnixMilli(0)})
}
