package limits

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// This file reads and writes the records of split limits. Records are stored in the limits' collection and use only the index on _id. The
// reason is that a database role which was set up before limits could split may lack the privileges for another collection or index.
//
//	{_id: {holder_of: limit, key, ticket}, run, run_version}
//	{_id: {recheck_of: limit, key, ticket}, run, run_version}
//	{_id: {starts_of: limit, key}, starts: {stamp, latest, counts}}
//
// counts is the JSON text of a startCountsByTime, and latest is the time of its latest start.

// recordKind is the name of the first field of a record's _id.
type recordKind string

const (
	startsRecords  recordKind = "starts_of"  // the recent starts of one key
	holderRecords  recordKind = "holder_of"  // one holder
	recheckRecords recordKind = "recheck_of" // a request that the next pass read the run of one holder
)

const maxKeysPerRead = 1000

// id returns the _id of a record. parts are the record's key and then its ticket ID. If some parts are omitted, the result is a lower
// bound: it sorts before every _id that begins with the given parts.
func (k recordKind) id(limit string, parts ...any) bson.D {
	id := rawbson.Op(string(k), limit)
	for i, part := range parts {
		id = append(id, bson.E{Key: []string{"key", "ticket"}[i], Value: part})
	}
	return id
}

// end returns an upper bound, which sorts after every _id that begins with the given parts.
func (k recordKind) end(limit string, parts ...any) bson.D {
	return k.id(limit, append(parts, bson.MaxKey{})...)
}

func idRange(from, before bson.D) bson.D {
	return rawbson.Op("_id", bson.D{{Key: "$gte", Value: from}, {Key: "$lt", Value: before}})
}

// from returns a filter for the limit's records of this kind, from id(limit, parts...) onwards.
func (k recordKind) from(limit string, parts ...any) bson.D {
	return idRange(k.id(limit, parts...), k.end(limit))
}

// ofKeys returns a filter for the limit's records of this kind that belong to one of the keys. keys must not be empty.
func (k recordKind) ofKeys(limit string, keys []string) bson.D {
	var ranges bson.A
	for _, key := range keys {
		ranges = append(ranges, idRange(k.id(limit, key), k.end(limit, key)))
	}
	return rawbson.Op("$or", ranges)
}

func upsertRecord(id, update bson.D) mongo.WriteModel {
	return mongo.NewUpdateOneModel().SetFilter(rawbson.Op("_id", id)).SetUpdate(update).SetUpsert(true)
}

func (k recordKind) upserts(limit string, holders []holder) (writes []mongo.WriteModel) {
	for _, h := range holders {
		fields := bson.D{{Key: "run", Value: h.Run}, {Key: "run_version", Value: h.Version}}
		writes = append(writes, upsertRecord(k.id(limit, h.Key, h.Ticket), rawbson.Op("$set", fields)))
	}
	return writes
}

func (k recordKind) deletes(limit string, holders []holder) (writes []mongo.WriteModel) {
	for _, h := range holders {
		writes = append(writes, mongo.NewDeleteOneModel().SetFilter(rawbson.Op("_id", k.id(limit, h.Key, h.Ticket))))
	}
	return writes
}

// startsUpserts returns the writes that copy l.KeyStarts to records. They use $max on a document whose first field is the limit's Stamp. So
// a write that arrives late, from an earlier pass, cannot overwrite the newer starts of a later pass.
func startsUpserts(l *limitState) (writes []mongo.WriteModel) {
	for key, s := range l.KeyStarts {
		writes = append(writes, upsertRecord(startsRecords.id(l.ID, key), rawbson.Op("$max", startsField(l.Stamp, s))))
	}
	return writes
}

func startsField(stamp int64, s startCountsByTime) bson.D {
	counts, _ := json.Marshal(s) // integers always encode
	fields := bson.D{{Key: "stamp", Value: stamp}, {Key: "latest", Value: s.latestTime()}, {Key: "counts", Value: string(counts)}}
	return rawbson.Op("starts", fields)
}

// writeRecords applies the writes in order.
func (s *Set) writeRecords(ctx context.Context, writes []mongo.WriteModel) error {
	for writes := range slices.Chunk(writes, maxKeysPerRead) {
		ctx, cancel := s.runStore.WithOpTimeout(ctx)
		_, err := admin.FlowSupportOf(s.limitStore).Executions().BulkWrite(ctx, writes)
		cancel()
		if err != nil {
			return fmt.Errorf("flow: write the records of a limit: %w", err)
		}
	}
	return nil
}

// recordStore reads the records of a loaded limit. Unless the limit is split, it finds none and sends no command.
//
// If a holder or a key's starts were moved to a record before the limit was loaded, every read must find that record, or the pass would
// count too little and exceed a quota. The reads therefore use LatestReader, which never returns data older than the load.
type recordStore struct {
	set      *Set
	limit    *limitState
	mayWrite bool // false for reports, whose user may be read-only
}

func (rs recordStore) aggregate(ctx context.Context, filter bson.D, stages ...bson.D) (docs []bson.Raw, err error) {
	if !rs.limit.IsSplit {
		return nil, nil
	}
	ctx, cancel := rs.set.runStore.WithOpTimeout(ctx)
	defer cancel()
	reader, err := admin.FlowSupportOf(rs.set.limitStore).LatestReader(ctx)
	if err != nil {
		return nil, err
	}
	pipeline := append(mongo.Pipeline{rawbson.Op("$match", filter)}, stages...)
	cursor, err := reader.Aggregate(ctx, pipeline, options.Aggregate().SetHint(document.OnlyID).SetBatchSize(rawbson.MaxBatchSize))
	if err != nil {
		return nil, fmt.Errorf("flow: read the records of limit %q: %w", rs.limit.ID, err)
	}
	return rawbson.ReadAll(ctx, cursor)
}

// list returns up to n records that match filter, in the order of their IDs. It omits the first skip matches.
func (rs recordStore) list(ctx context.Context, filter bson.D, skip, n int) (records []holder, _ error) {
	op := rawbson.Op
	docs, err := rs.aggregate(ctx, filter,
		op("$sort", document.OnlyID), op("$skip", skip), op("$limit", n), op("$project", projectionOf("run", "run_version")))
	for _, doc := range docs {
		key := rawbson.LookupNested(doc, "_id", "key")
		ticket := rawbson.LookupNested(doc, "_id", "ticket")
		h := holder{Ticket: rawbson.String(ticket), Run: rawbson.String(doc.Lookup("run")), Key: rawbson.String(key)}
		h.Version, _ = rawbson.WholeNumber(doc.Lookup("run_version"))
		records = append(records, h)
	}
	return records, err
}

// updateSplit sets limit.IsSplit to whether the limit has any record.
//
// A new or rebuilt document may already have records, for example after an operator has deleted the document. Without this check, passes
// would not count those records, and could exceed the quotas.
func (rs recordStore) updateSplit(ctx context.Context) error {
	ranges := bson.A{holderRecords.from(rs.limit.ID), startsRecords.from(rs.limit.ID), recheckRecords.from(rs.limit.ID)}
	rs.limit.IsSplit = true
	docs, err := rs.aggregate(ctx, rawbson.Op("$or", ranges), rawbson.Op("$limit", 1))
	rs.limit.IsSplit = len(docs) > 0
	return err
}

// readStarts returns the starts in the records of the keys. It skips the keys in limit.KeyStarts, because the document's starts are newer
// than their records.
func (rs recordStore) readStarts(ctx context.Context, keys []string) (map[string]startCountsByTime, error) {
	byKey := map[string]startCountsByTime{}
	var ids bson.A
	for _, key := range keys {
		if rs.limit.KeyStarts[key] == nil {
			ids = append(ids, startsRecords.id(rs.limit.ID, key))
		}
	}
	for ids := range slices.Chunk(ids, maxKeysPerRead) {
		docs, err := rs.aggregate(ctx, rawbson.Op("_id", rawbson.Op("$in", ids)))
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			key := rawbson.String(rawbson.LookupNested(doc, "_id", "key"))
			if byKey[key], err = rs.loadStarts(ctx, key, doc); err != nil {
				return nil, err
			}
		}
	}
	return byKey, nil
}

// loadStarts returns the compacted starts in a key's record. Starts that are unreadable or dated in the future count from now instead. A
// pass stores that correction, or each pass would count them from its own current time, and they would not expire.
func (rs recordStore) loadStarts(ctx context.Context, key string, record bson.Raw) (startCountsByTime, error) {
	l := rs.limit
	op := rawbson.Op
	stamp, _ := rawbson.WholeNumber(rawbson.LookupNested(record, "starts", "stamp"))
	l.Stamp = max(l.Stamp, stamp) // a rebuilt limit can have a lower stamp, and startsUpserts would then never replace this record
	var stored startCountsByTime
	if json.Unmarshal([]byte(rawbson.String(rawbson.LookupNested(record, "starts", "counts"))), &stored) != nil || len(stored) == 0 {
		reason := fmt.Sprintf("of key %q are unreadable, so its rate counts as used up for one period", key)
		rs.set.cfg.OnDamaged(&mongostore.DamagedError{ExecutionID: l.ID, Field: "starts", Reason: reason})
		stored = startCountsByTime{{math.MaxInt64, int64(l.quotaOfKey(key).Rate)}} // compacted moves that time back to now
	}
	s := stored.compacted(rs.set.now(), l.quotaOfKey(key), l.LongestPer.PerKey)
	if !rs.mayWrite || len(s) == 0 || s.latestTime() == stored.latestTime() {
		return s, nil
	}
	isUnchanged := bson.E{Key: "$expr", Value: op("$eq", bson.A{"$$ROOT", op("$literal", record)})}
	rewrite := mongo.NewReplaceOneModel().SetFilter(append(op("_id", startsRecords.id(l.ID, key)), isUnchanged))
	return s, rs.set.writeRecords(ctx, []mongo.WriteModel{rewrite.SetReplacement(startsField(stamp, s))})
}

// countHolders counts the holder records that match filter, grouped by the aggregation expression groupBy. It leaves out the holders that
// are also in the limit's document, which would otherwise count twice. A holder is in both places if moveToRecords was interrupted.
func (rs recordStore) countHolders(ctx context.Context, filter bson.D, groupBy string) (counts map[string]int, _ error) {
	op := rawbson.Op
	inDocument := bson.A{}
	for _, h := range rs.limit.Holders {
		inDocument = append(inDocument, h.Ticket)
	}
	docs, err := rs.aggregate(ctx, filter,
		op("$replaceWith", op("$mergeObjects", bson.A{"$_id"})), op("$match", op("ticket", op("$nin", inDocument))),
		op("$group", bson.D{{Key: "_id", Value: groupBy}, {Key: "n", Value: op("$sum", 1)}}))
	for _, doc := range docs {
		counts = setInMap(counts, rawbson.String(doc.Lookup("_id")), int(doc.Lookup("n").AsInt64()))
	}
	return counts, err
}

// readAllHolders returns each holder of the document and of the records once.
func (rs recordStore) readAllHolders(ctx context.Context) ([]holder, error) {
	recorded, err := rs.list(ctx, holderRecords.from(rs.limit.ID), 0, math.MaxInt32)
	return slices.Concat(rs.limit.Holders, withoutTicketsOf(recorded, rs.limit.Holders)), err
}
