package outbox

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// What one command of an append may name at most.
const (
	appendMost  = 20_000  // events
	appendLanes = 100_000 // lanes
	appendNames = 8 << 20 // bytes of ids, and of lanes
)

// Append stores events and their deliveries in the transaction that ctx carries: one that
// Transaction has started, or the caller's own. All of it commits with that transaction, or
// none.
//
// An event whose ID is known already, or occurs earlier in the call, is not stored again. It gains
// deliveries only to handlers that it never had. If its payload differs and it adds no handler, it
// is skipped with a rate-limited warning in the log. An ID is known until the event is purged.
//
// Each key is numbered in the order of commits. So two open transactions that append to one key
// conflict, and one of them has to start again, which Transaction does. On hot keys append
// first, and keep the transaction short.
//
// An error of the server dooms the transaction: return it from the callback at once.
//
// Returns ErrOutsideTransaction, and nothing is written, if ctx carries no started
// transaction. Returns ErrInvalid, and nothing is written,
//   - if a message lacks id, type or handlers, cannot be held by JSON, is not UTF-8, or has an
//     id, a type, a key or a handler of more than 2,048 bytes,
//   - if its type or key differs from that of the event that has its ID,
//   - if its payload differs from that event's, and it adds a handler or Config.StrictAppend is set,
//   - or if the session is another client's.
//
// Returns an error that is both ErrTooLarge and ErrInvalid if an event would pass 16 MiB less
// 64 KiB, or if handlers that later calls add use up those 64 KiB. Returns ErrNoTransactions on a
// standalone server.
func (s *Store) Append(ctx context.Context, msgs ...Message) error {
	return s.appendMessages(ctx, msgs, s.cfg.StrictAppend)
}

// appendMessages is Append. If strict is set, it refuses every different payload for a known ID.
func (s *Store) appendMessages(ctx context.Context, msgs []Message, strict bool) error {
	defer s.takeTurn(ctx)()
	in, err := s.inTransaction(ctx)
	if err == nil && !in {
		err = ErrOutsideTransaction
	}
	if err = cmp.Or(err, s.requireClock()); err != nil {
		return err
	}
	now := s.now()
	entries, err := prepare(msgs, now, strict)
	if err != nil {
		return err
	}
	known, err := s.askFirst(ctx, entries)
	for err == nil && len(entries) > 0 {
		n := appendable(entries)
		err = s.append(ctx, entries[:n], known, now)
		entries = entries[n:]
	}
	return wrapErr("append", err)
}

// appendable is how many entries one command can take, at least one.
func appendable(entries []entry) int {
	ids, lanes, names := 0, 0, 0
	for i, e := range entries {
		ids += len(e.id) + nameOverhead
		for _, h := range e.handlers {
			if e.key != "" {
				lanes, names = lanes+1, names+len(h)+len(e.key)+nameOverhead
			}
		}
		if i > 0 && (i == appendMost || lanes > appendLanes || max(ids, names) > appendNames) {
			return i
		}
	}
	return len(entries)
}

// append sends three commands in the transaction: it stores the events, numbers them, and
// stores their deliveries. While the first two run it looks at the lanes, outside of the
// transaction.
func (s *Store) append(ctx context.Context, entries []entry, known knownEvents, now time.Time) error {
	st := stateOf(ctx, s)
	looked := beside(func() (hint, error) { return s.hint(outside(ctx), entries, st == nil) })
	fresh, err := s.writeEvents(ctx, entries, known)
	counts := make(map[string]int64)
	for _, e := range fresh {
		if e.key != "" {
			counts[e.key]++
		}
	}
	var last map[string]int64
	if err == nil {
		last, err = s.number(ctx, counts)
	}
	hint, hintErr := looked()
	if err := cmp.Or(err, hintErr); err != nil || len(fresh) == 0 {
		return err
	}
	if err := s.mendCounters(ctx, last, counts, hint.highest); err != nil {
		return err
	}
	for key, n := range counts {
		last[key] -= n // where the numbers of fresh begin
	}
	_, err = s.deliveries.InsertMany(ctx, deliveriesOf(fresh, last, hint, st, now))
	return err
}

// beside runs f in a goroutine. The function that it returns waits for the result.
func beside[T any](f func() (T, error)) (wait func() (T, error)) {
	var result T
	var err error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		result, err = f()
	}()
	return func() (T, error) {
		<-ended
		return result, err
	}
}

// hint is what the newest state, outside of the transaction, says of the lanes. It saves
// work where it is right, and does no harm where it is wrong.
type hint struct {
	busy    map[string]bool  // lanes in which something is pending or processing
	highest map[string]int64 // the highest number that a delivery of each key has
	counter map[string]int64 // the committed counter of each key, only for a foreign transaction
}

// hint looks at the lanes of entries. A foreign transaction was not started by the Store:
// what the caller appended to it before is not known.
func (s *Store) hint(ctx context.Context, entries []entry, foreign bool) (h hint, err error) {
	keySet, laneSet := map[string]bool{}, map[string]bool{}
	for _, e := range entries {
		for _, handler := range e.handlers {
			if e.key != "" {
				keySet[e.key], laneSet[laneOf(handler, e.key)] = true, true
			}
		}
	}
	keys, lanes := slices.Sorted(maps.Keys(keySet)), slices.Sorted(maps.Keys(laneSet))
	switch {
	case len(keys) == 0:
		return h, nil
	case len(keys) == 1 && !foreign:
		h.busy, h.highest, err = s.lastOfKey(ctx, keys[0], lanes)
		return h, err
	}
	var errs [3]error
	h.busy, errs[0] = s.busyLanes(ctx, lanes)
	h.highest, errs[1] = s.highestNumbers(ctx, keys)
	if foreign {
		h.counter, errs[2] = s.counters(ctx, keys)
	}
	return h, errors.Join(errs[:]...)
}

// busyLanes are those in which something is pending or processing.
func (s *Store) busyLanes(ctx context.Context, lanes []string) (map[string]bool, error) {
	docs, err := s.findIn(ctx, s.deliveries, "active_lane", lanes, options.Find().SetProjection(kv("_id", 0, "active_lane", 1)))
	return setOf(column(docs, "active_lane")), err
}

func (s *Store) highestNumbers(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := s.aggregate(ctx, bson.A{
		kv("$match", kv("key", in(keys))),
		kv("$sort", kv("key", -1, "sequence", -1)),
		kv("$group", kv("_id", "$key", "n", kv("$first", "$sequence"))),
	})
	return numbers(docs), err
}

// lastOfKey answers for one key, in one command, what needs two for many. It reads as many
// of the last deliveries as there are lanes. A lane whose last delivery is not finished is
// busy, and so may be one of which none was read.
func (s *Store) lastOfKey(ctx context.Context, key string, lanes []string) (busy map[string]bool, highest map[string]int64, err error) {
	docs, err := s.find(ctx, s.deliveries, kv("key", key), options.Find().SetLimit(int64(len(lanes))).
		SetSort(kv("key", -1, "sequence", -1)).SetProjection(kv("handler", 1, "sequence", 1, "finished_at", 1)))
	busy, highest = make(map[string]bool, len(lanes)), make(map[string]int64, 1)
	if len(docs) == len(lanes) {
		busy = setOf(lanes)
	}
	for _, doc := range slices.Backward(docs) { // the last of each lane decides
		number, _ := doc.Lookup("sequence").AsInt64OK()
		highest[key] = max(highest[key], number)
		busy[laneOf(text(doc.Lookup("handler")), key)] = doc.Lookup("finished_at").Type == 0
	}
	return busy, highest, err
}

func (s *Store) counters(ctx context.Context, keys []string) (map[string]int64, error) {
	docs, err := s.find(ctx, s.keys, kv("_id", in(keys)))
	return numbers(docs), err
}

// numbers reads n of each document, by its _id.
func numbers(docs []bson.Raw) map[string]int64 {
	all := make(map[string]int64, len(docs))
	for _, doc := range docs {
		all[text(doc.Lookup("_id"))], _ = doc.Lookup("n").AsInt64OK()
	}
	return all
}

// number counts the keys up, and gives the last number of each.
func (s *Store) number(ctx context.Context, counts map[string]int64) (map[string]int64, error) {
	keys := slices.Sorted(maps.Keys(counts)) // in one order, so that appenders do not conflict crosswise
	if len(keys) == 1 {
		doc, err := s.keys.FindOneAndUpdate(ctx, kv("_id", keys[0]), countUp(counts[keys[0]]),
			options.FindOneAndUpdate().SetUpsert(true).SetReturnDocument(options.After)).Raw()
		return numbers([]bson.Raw{doc}), err
	}
	if len(keys) == 0 {
		return nil, nil
	}
	models := mapped(keys, func(key string) mongo.WriteModel {
		return mongo.NewUpdateOneModel().SetUpsert(true).SetFilter(kv("_id", key)).SetUpdate(countUp(counts[key]))
	})
	if _, err := s.keys.BulkWrite(ctx, models); err != nil {
		return nil, err
	}
	return s.counters(ctx, keys)
}

// countUp adds to a counter. One that is damaged begins anew, and mendCounters sets it right.
func countUp(by int64) bson.A {
	sound := kv("$and", bson.A{kv("$isNumber", "$n"), kv("$gte", bson.A{"$n", int64(0)}), kv("$lt", bson.A{"$n", int64(1) << 53})})
	from := kv("$cond", bson.A{sound, kv("$toLong", "$n"), int64(0)})
	return bson.A{kv("$set", kv("n", kv("$add", bson.A{from, by})))}
}

// mendCounters lets a counter go on behind the highest number that is stored, where somebody
// has deleted or damaged the counter by hand.
func (s *Store) mendCounters(ctx context.Context, last, counts, highest map[string]int64) error {
	for _, key := range slices.Sorted(maps.Keys(last)) {
		if last[key]-counts[key] >= highest[key] {
			continue
		}
		last[key] = highest[key] + counts[key]
		if _, err := s.keys.UpdateOne(ctx, kv("_id", key), kv("$set", kv("n", last[key]))); err != nil {
			return err
		}
	}
	return nil
}

// deliveriesOf makes the deliveries of entries: pending where the lane looks free, else
// waiting. last holds the number that each key had before them. Into st goes what there is to
// do after the commit.
//
// The first that waits in a lane is marked as suspect: should the lane be free after all, and
// this process die before it can put that right, a repair finds the mark.
func deliveriesOf(entries []entry, last map[string]int64, hint hint, st *state, now time.Time) (docs []any) {
	foreign := st == nil
	if foreign {
		st = newState(nil)
	}
	next := maps.Clone(last)
	for _, e := range entries {
		if e.key != "" {
			next[e.key]++
		}
		earlier := foreign && last[e.key] != hint.counter[e.key] // the transaction has numbered others of the key
		for _, h := range e.handlers {
			lane := laneOf(h, e.key)
			_, again := st.lanes[lane]
			wait := lane != "" && (hint.busy[lane] || earlier || again)
			docs = append(docs, deliveryDoc(e, h, lane, next[e.key], wait, wait && !st.lanes[lane], now))
			st.handlers[h] = true
			if lane != "" {
				st.lanes[lane] = st.lanes[lane] || wait
			}
			if !wait && (st.first.IsZero() || e.due.Before(st.first)) {
				st.first = e.due
			}
		}
	}
	return docs
}

func deliveryDoc(e entry, handler, lane string, number int64, wait, suspect bool, now time.Time) bson.D {
	doc, status := kv("_id", handler+":"+e.id, "event_id", e.id, "type", e.typ, "handler", handler), pending
	if lane != "" {
		doc = append(doc, kv("key", e.key, "sequence", number)...)
	}
	if wait {
		status = waiting
	}
	doc = append(doc, kv("status", status, "available_at", e.due, "attempts", int64(0), "requeues", int64(0))...)
	switch {
	case suspect:
		return append(doc, kv("waiting_lane", lane, "suspect_since", now)...)
	case wait:
		return append(doc, kv("waiting_lane", lane)...)
	case lane != "":
		return append(doc, kv("due_at", e.due, "active_lane", lane)...)
	}
	return append(doc, kv("due_at", e.due)...)
}
