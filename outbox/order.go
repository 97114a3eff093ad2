package outbox

import (
	"context"
	"math"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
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
//     waiting_lane. A later one can also be pending, for example after a requeue.
//   - The command that finishes a delivery also changes the next one from waiting to pending.
//   - A claim reads the queue after leasing a delivery. It releases the delivery if an earlier one is
//     unfinished or another one has an unexpired lease. A delivery that becomes pending too early is
//     therefore harmless.
//   - A publisher can store a delivery as waiting just as a worker finishes the one before it. So each of them reads
//     the queue again after its own write, and at least one sees both writes.
//   - A delivery that is wrongly left waiting stalls its queue until the periodic repair (repair.go).
//
// tests/ordermodel has a model of these rules, and of those for a router. Change it together with them.

// outOfTurnField names a field that is true in a delivery that was dead-lettered without a claim. No claim has checked
// the order for such a delivery, so earlier deliveries of its queue may still be unfinished.
const outOfTurnField = "out_of_turn"

// keyQueueName returns the name of the queue of deliveries for a handler and key, or "" if key is empty.
func keyQueueName(handler, key string) string {
	if key == "" {
		return ""
	}
	return handler + ":" + key
}

func keyQueueNameOf(d storedDelivery) string { return d.keyQueueName }

type keyQueueSnapshot struct {
	firstWaitingID       string // empty if no delivery is waiting
	firstWaitingSequence int64
	firstWaitingDueAt    time.Time
	pendingOrLeased      []storedDelivery // pending and processing deliveries
	unavailable          bool             // the queue could not be read, so the other fields are empty

	hasUnfinishedPredecessor bool // an extra read found an unfinished delivery before the leased one; set only behind a router
}

type deliveryBlockReason int

const (
	notBlocked                    deliveryBlockReason = iota
	blockedByPredecessor                              // an earlier delivery with the same handler and key is unfinished
	blockedByLeaseOfLaterDelivery                     // a later delivery with the same handler and key has an unexpired lease
	blockedByUnavailableShard                         // the delivery's queue or event could not be read
	blockedByPause                                    // the delivery's handler is paused
)

func (v *keyQueueSnapshot) blockReasonFor(d storedDelivery, now time.Time) deliveryBlockReason {
	reason := notBlocked
	for _, other := range v.pendingOrLeased {
		switch {
		case other.id == d.id:
		case other.sequence < d.sequence:
			return blockedByPredecessor
		case other.mayBeRunning(now):
			reason = blockedByLeaseOfLaterDelivery
		}
	}
	if v.hasUnfinishedPredecessor || v.firstWaitingID != "" && v.firstWaitingSequence < d.sequence {
		return blockedByPredecessor
	}
	return reason
}

// hasCompetingLease reports whether another delivery with the same handler and key may be running, so that the caller's
// delivery (own) must not run. Normally only earlier deliveries count. If the caller's delivery is a requeued dead
// letter, later ones count too, because they were free to start while it was dead.
//
// The result is also true if the other lease belongs to a claim that is about to release it. Comparing the claim times in
// the two tokens cannot exclude that case, because a release restores the delivery's older token.
func (v *keyQueueSnapshot) hasCompetingLease(own storedDelivery, now time.Time) bool {
	return slices.ContainsFunc(v.pendingOrLeased, func(d storedDelivery) bool {
		return d.id != own.id && d.mayBeRunning(now) && (d.sequence < own.sequence || own.requeueCount > 0)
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

// readKeyQueues returns a snapshot of each named queue ("handler:key"), at a cost that does not depend on the
// queue's length.
func (s *Store) readKeyQueues(ctx context.Context, keyQueues []string) (map[string]*keyQueueSnapshot, error) {
	distinct, snapshots := newKeyQueueSnapshots(keyQueues)
	return snapshots, s.queries().fillKeyQueues(ctx, distinct, snapshots)
}

func newKeyQueueSnapshots(keyQueues []string) (distinct []string, snapshots map[string]*keyQueueSnapshot) {
	snapshots = make(map[string]*keyQueueSnapshot, len(keyQueues)+1)
	for _, keyQueue := range keyQueues {
		if snapshots[keyQueue] == nil {
			distinct = append(distinct, keyQueue)
			snapshots[keyQueue] = &keyQueueSnapshot{}
		}
	}
	return distinct, snapshots
}

func addActiveDelivery(snapshots map[string]*keyQueueSnapshot, doc bson.Raw) {
	if v := snapshots[rawbson.String(doc.Lookup("active_lane"))]; v != nil {
		v.pendingOrLeased = append(v.pendingOrLeased, decodeDelivery(doc))
	}
}

func (v *keyQueueSnapshot) setFirstWaiting(id, sequence, availableAt bson.RawValue) {
	v.firstWaitingID = rawbson.String(id)
	v.firstWaitingDueAt = asTime(availableAt)
	var hasSequence bool
	if v.firstWaitingSequence, hasSequence = sequence.AsInt64OK(); !hasSequence {
		v.firstWaitingSequence = math.MaxInt64 // a damaged sequence number must not block valid deliveries
	}
}

// findActiveDeliveries returns the pending and processing deliveries of the named queues.
func (s *Store) findActiveDeliveries(
	ctx context.Context, from *mongo.Collection, keyQueues []string, opts ...options.Lister[options.FindOptions],
) (all []bson.Raw, err error) {
	for _, chunk := range splitIntoCommandBatches(keyQueues) {
		docs, err := s.find(ctx, from, s.filterByKeyQueues("active_lane", chunk), opts...)
		if err != nil {
			return nil, err
		}
		all = append(all, docs...)
	}
	return all, nil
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
	var heads []deliveryRef
	var dues []time.Time
	handlers := make(map[string]bool)
	for keyQueue, v := range snapshots {
		if v.isStalled() {
			handler, _, _ := strings.Cut(v.firstWaitingID, ":")
			heads = append(heads, refInKeyQueue(v.firstWaitingID, keyQueue))
			dues = append(dues, v.firstWaitingDueAt)
			handlers[handler] = true
		}
	}
	_, err := s.updateDeliveries(ctx, s.waitingToPendingUpdates(heads)...)
	s.claimScans.lowerScanStartToInclude(dues...) // even after an error, because the write may have been applied
	if err == nil {
		s.wakeLocalHandlers(handlers, false)
	}
	return err
}

func (s *Store) waitingToPendingUpdates(refs []deliveryRef) []mongo.WriteModel {
	return s.updateEach(refs, kv("status", statusWaitingForPredecessor), bson.A{
		kv("$set", kv("status", statusPending, "due_at", availableAtExpr(), "active_lane", "$waiting_lane")),
		kv("$unset", bson.A{"waiting_lane", "suspect_since"}),
	})
}

// pendingToWaitingUpdate returns the update that makes a delivery wait again for an earlier one with the same
// key. If the earlier one finishes just before this update, nothing would end the wait. The update therefore
// sets suspect_since, a flag that makes the Store recheck the delivery every second.
//
// A requeued delivery stays pending, and filterClaimableDeliveries skips it. Behind a router, a claim reads a queue's waiting
// deliveries before its active ones, so it would miss a requeued delivery that returned to waiting, and run a later one first.
// The update's filter excludes requeued deliveries, because the delivery can be requeued while this update is in flight.
func (s *Store) pendingToWaitingUpdate(ref deliveryRef, now time.Time) mongo.WriteModel {
	neverRequeued := kv("$not", kv("$gt", 0))
	return s.updateOne(ref, kv("status", statusPending, "active_lane", kv("$exists", true), "requeues", neverRequeued), bson.A{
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
