package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// AtVersion matches an execution at the given version. Version 0 also matches a stub, a document that only
// AppendTrace has written.
func AtVersion(id string, version int64) bson.D {
	if version == 0 {
		return append(ByID(id), e("$or", bson.A{bson.D{e("version", 0)}, bson.D{e("version", nil), e("data", nil)}}))
	}
	return append(ByID(id), e("version", version))
}

// VersionFields projects the fields that Version, IsStub and SameIncarnation read, without the snapshot.
var VersionFields = bson.D{e("version", 1), e("commits", 1), e("data", cond(isNull("$data"), remove, true))}

// SameIncarnation returns a condition that matches doc at version, but not an execution that was deleted and
// recreated with the same ID.
func SameIncarnation(doc bson.Raw, version int64) bson.E {
	same := e("commits."+SlotKey(version), nil)
	if slot := SlotOf(doc, version); slot != (CommitID{}) {
		same.Value = bson.ObjectID(slot)
	}
	return same
}

// FinishedQuery returns a query for executions that finished before the given time, in the order of the
// (finished_at, _id) index. It resumes after the document after, or starts at the beginning if after is nil.
func FinishedQuery(before, now float64, after bson.Raw, limit int) Query {
	isExecution := e("_id", bson.D{stringTypeOnly})
	filter := bson.D{e("finished_at", op("$lt", before)), isExecution}
	if after != nil {
		at, id := after.Lookup("finished_at"), after.Lookup("_id")
		filter = bson.D{isExecution, e("$or", bson.A{
			bson.D{e("finished_at", at), e("_id", op("$gt", id))},
			bson.D{e("finished_at", bson.D{e("$gt", at), e("$lt", before)})},
		})}
	}
	fields := bson.D{e("finished_at", 1), e("version", 1), e("parent_id", 1), e("keep", mustKeep(now))}
	return Query{Filter: filter, Fields: fields, Sort: ascending("finished_at", "_id"), Limit: limit}
}

// PurgeFilter matches a document found by FinishedQuery if its version is unchanged, it still finished before
// the given time, and it has no pending work.
func PurgeFilter(doc bson.Raw, before, now float64) bson.D {
	version := e("version", op("$exists", false))
	if v := doc.Lookup("version"); v.Type != 0 {
		version.Value = v
	}
	return bson.D{e("_id", doc.Lookup("_id")), version, e("finished_at", op("$lt", before)), e("$expr", not(mustKeep(now)))}
}

// mustKeep returns an expression that tests whether a document must not be purged, despite its finished_at.
func mustKeep(now float64) bson.D {
	// If harel made the first commit, finished_at is left over from the stub and does not mean finished.
	createdByHarel := and(not(neverCommitted), isNull("$status"))
	return or(
		createdByHarel,
		hasEntries("outbox"), hasEntries("spawns"), hasEntries("dead"), timersAreDamaged, compare(timersArray, "$ne", bson.A{}),
		compare(heldUntil(now), "$ne", nil),
	)
}

// HasPendingWork reports whether a document found by FinishedQuery must be kept.
func HasPendingWork(doc bson.Raw) bool {
	pending, _ := doc.Lookup("keep").BooleanOK()
	return pending
}

// ActiveParentsQuery returns a query for the parents of docs that may still need a child, because they are
// unfinished or have pending work. Stubs do not count as parents. ChildIDs reads the results. ok is false if
// none of docs has a parent.
func ActiveParentsQuery(docs []bson.Raw, now float64) (q Query, ok bool) {
	var parents []bson.RawValue
	for _, doc := range docs {
		if parent := doc.Lookup("parent_id"); parent.Type == bson.TypeString {
			parents = append(parents, parent)
		}
	}
	running := or(and(not(neverCommitted), not(isTime("$finished_at"))), mustKeep(now))
	return Query{Filter: append(AnyID(parents), e("$expr", running)), Fields: bson.D{e("spawns.child_id", 1), e("dead.entry.child_id", 1)}}, len(parents) > 0
}

// ChildIDs returns the child IDs in a parent's pending and dead-lettered spawns.
func ChildIDs(parent bson.Raw) (ids []string) {
	r := Read("", parent)
	for _, entry := range r.Documents("spawns") {
		id, _ := rawbson.OptionalString(entry.Lookup("child_id"))
		ids = append(ids, id)
	}
	for _, letter := range r.Documents("dead") {
		id, _ := rawbson.OptionalString(rawbson.LookupNested(letter, "entry", "child_id"))
		ids = append(ids, id)
	}
	return ids
}
