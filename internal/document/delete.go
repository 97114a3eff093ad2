package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// AtVersion finds an execution while it stands at a version. At version 0 that is also a document
// which only AppendTrace has written.
func AtVersion(id string, version int64) bson.D {
	if version == 0 {
		return append(ByID(id), e("$or", bson.A{bson.D{e("version", 0)}, bson.D{e("version", nil), e("data", nil)}}))
	}
	return append(ByID(id), e("version", version))
}

// VersionFields ships what Version, IsStub and Incarnation read, without the snapshot.
var VersionFields = bson.D{e("version", 1), e("commits", 1), e("data", cond(isNull("$data"), remove, true))}

// Incarnation is the condition that a document at a version is this one, and not another that was
// made under its id.
func Incarnation(doc bson.Raw, version int64) bson.E {
	same := e("commits."+SlotKey(version), nil)
	if slot := SlotOf(doc, version); slot != (CommitID{}) {
		same.Value = bson.ObjectID(slot)
	}
	return same
}

// Finished finds what was finished before a time, in the order of the times and ids, over the index
// on both. It begins behind the document after; nil: at the first.
func Finished(before, now float64, after bson.Raw, limit int) Query {
	isExecution := e("_id", bson.D{isText})
	filter := bson.D{e("finished_at", op("$lt", before)), isExecution}
	if after != nil {
		at, id := after.Lookup("finished_at"), after.Lookup("_id")
		filter = bson.D{isExecution, e("$or", bson.A{
			bson.D{e("finished_at", at), e("_id", op("$gt", id))},
			bson.D{e("finished_at", bson.D{e("$gt", at), e("$lt", before)})},
		})}
	}
	fields := bson.D{e("finished_at", 1), e("version", 1), e("parent_id", 1), e("owes", owesAnything(now))}
	return Query{Filter: filter, Fields: fields, Sort: ascending("finished_at", "_id"), Limit: limit}
}

// Purgeable finds a document that Finished has found while its version is the same, and it still was
// finished before the time and owes nothing.
func Purgeable(doc bson.Raw, before, now float64) bson.D {
	version := e("version", op("$exists", false))
	if v := doc.Lookup("version"); v.Type != 0 {
		version.Value = v
	}
	return bson.D{e("_id", doc.Lookup("_id")), version, e("finished_at", op("$lt", before)), e("$expr", not(owesAnything(now)))}
}

// owesAnything is whether a document must stay though it has a finished_at.
func owesAnything(now float64) bson.D {
	// Where harel made the first commit, that time is of the steps that were there before.
	harels := and(not(neverCommitted), isNull("$status"))
	return or(
		harels,
		holdsEntries("outbox"), holdsEntries("spawns"), holdsEntries("dead"), timersAreDamaged, compare(timersArray, "$ne", bson.A{}),
		compare(heldUntil(now), "$ne", nil),
	)
}

// HasPendingWork reports whether a document that Finished has found must be kept.
func HasPendingWork(doc bson.Raw) bool {
	pending, _ := doc.Lookup("owes").BooleanOK()
	return pending
}

// Parents finds those parents of docs that may still need a child: they are unfinished or have pending work.
// A document that only AppendTrace has written is no parent. Children reads their spawn entries. some is
// false if none of docs has a parent.
func Parents(docs []bson.Raw, now float64) (q Query, some bool) {
	var parents []bson.RawValue
	for _, doc := range docs {
		if parent := doc.Lookup("parent_id"); parent.Type == bson.TypeString {
			parents = append(parents, parent)
		}
	}
	running := or(and(not(neverCommitted), not(isTime("$finished_at"))), owesAnything(now))
	return Query{Filter: append(AnyID(parents), e("$expr", running)), Fields: bson.D{e("spawns.child_id", 1), e("dead.entry.child_id", 1)}}, len(parents) > 0
}

// Children gives the ids of the children that a parent has entries for.
func Children(parent bson.Raw) (ids []string) {
	r := Read("", parent)
	for _, entry := range r.Documents("spawns") {
		id, _ := rawbson.Text(entry.Lookup("child_id"))
		ids = append(ids, id)
	}
	for _, letter := range r.Documents("dead") {
		id, _ := rawbson.Text(rawbson.Within(letter, "entry", "child_id"))
		ids = append(ids, id)
	}
	return ids
}
