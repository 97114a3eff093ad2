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

// Each handler gets the events of one key in the order in which their transactions committed,
// one at a time. This is how:
//
//   - Append counts up the key's counter inside the publisher's transaction, and stores the
//     number as the delivery's sequence. Of two open transactions with one key the second has
//     to start again, so the numbers rise in the order of the commits.
//   - The deliveries of one handler and key are a lane. Only the first of a lane that is not
//     finished can be claimed: it is pending, and has due_at and active_lane, which the index
//     claim needs. The others are waiting, and have waiting_lane.
//   - Whoever finishes a delivery promotes the next one, from waiting to pending, in the same
//     command.
//   - A claim looks at the lane after it has leased a delivery, and gives back one that stands
//     behind an unfinished one, or beside one under a live lease. So a delivery that was
//     promoted too early does no harm. One that was promoted too late would never be claimed:
//     repair.go finds those.

// laneOf is the name of a lane. A delivery without a key has none.
func laneOf(handler, key string) string {
	if key == "" {
		return ""
	}
	return handler + ":" + key
}

// view is what a lane looked like at one time.
type view struct {
	next   string    // the id of the first that waits; empty if none does
	number int64     // the sequence of next
	due    time.Time // from when on next is due
	active []stored  // what is pending or processing
}

// block is why a delivery may not run.
type block int

const (
	free    block = iota
	behind        // an unfinished one stands before it
	running       // another one of the lane is under a live lease
)

// blocks says whether d may run.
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

// heldByOther is whether own has lost its turn to another one, which is under a live lease
// and may keep that. One behind own may not: its claim sees own, which was unfinished all
// the time, and gives it back. Only where own was requeued the other may have come first.
func (v *view) heldByOther(own stored, now time.Time) bool {
	return slices.ContainsFunc(v.active, func(d stored) bool {
		return d.id != own.id && d.status == processing && d.dueAt.After(now) && (d.sequence < own.sequence || own.requeues > 0)
	})
}

// stuck is whether next stands before all that is active. Nobody would ever promote it.
func (v *view) stuck() bool {
	return v.next != "" && !slices.ContainsFunc(v.active, func(d stored) bool { return d.sequence <= v.number })
}

// leased is whether a worker holds a delivery of the lane, or held it until its lease ended.
func (v *view) leased() bool {
	return slices.ContainsFunc(v.active, func(d stored) bool { return d.status == processing })
}

// look reads lanes, each in one command, at a cost that does not grow with what waits in them. The
// deliveries without a lane that match loose come along, in the view of the empty name.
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

// fillViews sorts the results of a look into the views of their lanes.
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
				v.number = math.MaxInt64 // it is damaged, and must not hold up what can be read
			}
		}
	}
}

// firstOfLanes finds the first that waits in each lane. It reads one index key for each.
func firstOfLanes(lanes bson.D) bson.A {
	return bson.A{
		kv("$match", kv("waiting_lane", lanes)),
		kv("$sort", kv("waiting_lane", 1, "sequence", 1)),
		kv("$group", kv("_id", "$waiting_lane",
			"sequence", kv("$first", "$sequence"), "first", kv("$first", "$_id"), "due", kv("$first", "$available_at"))),
	}
}

// promoteHeads promotes the first of each lane where nothing is active before it.
func (s *Store) promoteHeads(ctx context.Context, lanes []string) error {
	views, err := s.look(ctx, lanes)
	if err != nil {
		return err
	}
	return s.promoteStuck(ctx, views)
}

// promoteStuck promotes the first of each lane that is stuck, and wakes its handler.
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
	s.front.lower(dues...) // also after an error: the write may have landed
	if err == nil {
		s.wake(handlers, false)
	}
	return err
}

// promotion moves deliveries from waiting to pending.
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

// demotion moves a pending delivery back to waiting. It is suspect, because whoever finished
// the one before it may have looked before this.
func demotion(id string, now time.Time) mongo.WriteModel {
	return mongo.NewUpdateOneModel().
		SetFilter(kv("_id", id, "status", pending, "active_lane", kv("$exists", true))).
		SetUpdate(bson.A{
			kv("$set", kv("status", waiting, "waiting_lane", "$active_lane", "suspect_since", now)),
			kv("$unset", bson.A{"due_at", "active_lane"}),
		})
}

// availableAt is the field available_at. Where that is damaged it is a time long ago, because
// without a date nothing would ever be due.
func availableAt() bson.D {
	isDate := kv("$eq", bson.A{kv("$type", "$available_at"), "date"})
	return kv("$cond", bson.A{isDate, "$available_at", time.UnixMilli(0)})
}
