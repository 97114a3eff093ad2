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
func laneOf(handler, key string) string {
	if key == "" {
		return ""
	}
	return handler + ":" + key
}

// laneView is a snapshot of a lane, the ordered queue of one handler and key.
type view struct {
	next   string    // first waiting delivery; empty if none is waiting
	number int64     // sequence number of the delivery nextID
	due    time.Time // when the delivery nextID becomes due
	active []stored  // pending and processing deliveries
}

// blockReason is the reason why a delivery may not run yet.
type block int

const (
	free    block = iota
	behind        // an earlier delivery with the same handler and key is unfinished
	running       // a later delivery with the same handler and key has an unexpired lease
)

// blockReasonFor returns why d may not run, or notBlocked if it may.
func (v *view) blocks(d stored, now time.Time) block {
	why := free
	for _, other := range v.active {
		switch {
		case other.id == d.id:
		case other.sequence < d.sequence:
			return behind
		case other.status == processing && other.dueAt.After(now):
			why = running
		}
	}
	if v.next != "" && v.number < d.sequence {
		return behind
	}
	return why
}

// isLeasedByOther reports whether another delivery in the lane has an unexpired lease that takes precedence
// over own. A later delivery normally does not, because its claim sees the unfinished own and releases it.
// The exception is a requeued own, which was dead when the later delivery may have been claimed.
func (v *view) heldByOther(own stored, now time.Time) bool {
	return slices.ContainsFunc(v.active, func(d stored) bool {
		return d.id != own.id && d.status == processing && d.dueAt.After(now) && (d.sequence < own.sequence || own.requeues > 0)
	})
}

// isStalled reports whether the lane's first unfinished delivery is waiting, so that no worker would ever
// promote it.
func (v *view) stuck() bool {
	return v.next != "" && !slices.ContainsFunc(v.active, func(d stored) bool { return d.sequence <= v.number })
}

// hasLease reports whether any delivery in the lane is leased, even if the lease has expired.
func (v *view) leased() bool {
	return slices.ContainsFunc(v.active, func(d stored) bool { return d.status == processing })
}

// readLanes returns a view of each lane, each read in a single command whose cost does not depend on the
// number of waiting deliveries. Deliveries without a key that match an unkeyed filter are returned in the
// view named "".
func (s *Store) look(ctx context.Context, lanes []string, loose ...bson.D) (map[string]*view, error) {
	views := make(map[string]*view, len(lanes)+1)
	var distinct []string
	for _, lane := range lanes {
		if views[lane] == nil {
			distinct, views[lane] = append(distinct, lane), &view{}
		}
	}
	var commands [][]bson.A
	for _, some := range batches(distinct) {
		commands = append(commands, []bson.A{firstOfLanes(in(some)), {kv("$match", kv("active_lane", in(some)))}})
	}
	for _, filter := range loose {
		if commands == nil {
			commands = [][]bson.A{nil}
		}
		commands[0], views[""] = append(commands[0], bson.A{kv("$match", filter)}), &view{}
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
func fillViews(views map[string]*view, docs []bson.Raw) {
	for _, doc := range docs {
		if first := doc.Lookup("first"); first.Type == 0 {
			if v := views[text(doc.Lookup("active_lane"))]; v != nil {
				v.active = append(v.active, readStored(doc))
			}
		} else if v := views[text(doc.Lookup("_id"))]; v != nil {
			v.next, v.due = text(first), date(doc.Lookup("due"))
			var numbered bool
			if v.number, numbered = doc.Lookup("sequence").AsInt64OK(); !numbered {
				v.number = math.MaxInt64 // a damaged sequence number must not block valid deliveries
			}
		}
	}
}

// firstWaitingPipeline returns a pipeline that finds the first waiting delivery of each matching lane,
// reading one index key per lane.
func firstOfLanes(lanes bson.D) bson.A {
	return bson.A{
		kv("$match", kv("waiting_lane", lanes)),
		kv("$sort", kv("waiting_lane", 1, "sequence", 1)),
		kv("$group", kv("_id", "$waiting_lane",
			"sequence", kv("$first", "$sequence"), "first", kv("$first", "$_id"), "due", kv("$first", "$available_at"))),
	}
}

// promoteHeads reads the lanes and makes each lane's first unfinished delivery pending if it is waiting.
func (s *Store) promoteHeads(ctx context.Context, lanes []string) error {
	views, err := s.look(ctx, lanes)
	if err != nil {
		return err
	}
	return s.promoteStuck(ctx, views)
}

// promoteStalled makes the first waiting delivery of each stalled lane pending, and wakes its handler.
func (s *Store) promoteStuck(ctx context.Context, views map[string]*view) error {
	var heads []string
	var dues []time.Time
	handlers := make(map[string]bool)
	for _, v := range views {
		if v.stuck() {
			handler, _, _ := strings.Cut(v.next, ":")
			heads, dues, handlers[handler] = append(heads, v.next), append(dues, v.due), true
		}
	}
	_, err := s.write(ctx, promotion(heads)...)
	s.front.lower(dues...) // even after an error, because the write may have been applied
	if err == nil {
		s.wake(handlers, false)
	}
	return err
}

// promoteUpdates returns the updates that move deliveries from waiting to pending.
func promotion(ids []string) []mongo.WriteModel {
	return mapped(batches(ids), func(some []string) mongo.WriteModel {
		return mongo.NewUpdateManyModel().
			SetFilter(kv("_id", in(some), "status", waiting)).
			SetUpdate(bson.A{
				kv("$set", kv("status", pending, "due_at", availableAt(), "active_lane", "$waiting_lane")),
				kv("$unset", bson.A{"waiting_lane", "suspect_since"}),
			})
	})
}

// demoteUpdate returns the update that moves a pending delivery back to waiting. It sets suspect_since,
// because the worker that finished the predecessor may already have checked the lane for waiting deliveries.
func demotion(id string, now time.Time) mongo.WriteModel {
	return mongo.NewUpdateOneModel().
		SetFilter(kv("_id", id, "status", pending, "active_lane", kv("$exists", true))).
		SetUpdate(bson.A{
			kv("$set", kv("status", waiting, "waiting_lane", "$active_lane", "suspect_since", now)),
			kv("$unset", bson.A{"due_at", "active_lane"}),
		})
}

// availableAtExpr returns an aggregation expression for available_at. A damaged value yields the epoch,
// because a delivery without a valid due time would never be claimed.
func availableAt() bson.D {
	isDate := kv("$eq", bson.A{kv("$type", "$available_at"), "date"})
	return kv("$cond", bson.A{isDate, "$available_at", time.UnixMilli(0)})
}
