package document

import (
	"maps"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// AtVersion matches an execution at the given version. Version 0 also matches a document that holds only
// trace steps and was never committed.
func AtVersion(id string, version int64) bson.D {
	if version == 0 {
		return append(ByID(id), e("$or", bson.A{bson.D{e("version", 0)}, bson.D{e("version", nil), e("data", nil)}}))
	}
	return append(ByID(id), e("version", version))
}

// VersionFields projects only the version, the commit IDs and whether a snapshot exists.
var VersionFields = bson.D{e("version", 1), e("commits", 1), e("data", cond(isNullOrMissingExpr("$data"), removeField, true))}

// SameIncarnation returns a condition that fails if the execution was deleted and recreated since doc was read. The version cannot
// show that, because the new execution can reach the same version. So the condition compares the random ID of the commit that
// created the given version.
func SameIncarnation(doc bson.Raw, version int64) bson.E {
	same := e("commits."+SlotKey(version), nil)
	if slot := SlotOf(doc, version); slot != (CommitID{}) {
		same.Value = bson.ObjectID(slot)
	}
	return same
}

// FinishedQuery returns a query for executions that finished before the given time, in the order of the (finished_at, _id) index.
// The parameter after is the last document of the previous page, or nil for the first page. The filter excludes paused executions.
// Purge never deletes them, so every purge would otherwise fetch them all again.
func (r *Rules) FinishedQuery(before, now float64, after bson.Raw, limit int) Query {
	isExecution := e("_id", bson.D{stringTypeCondition})
	filter := bson.D{e("finished_at", op("$lt", before)), isExecution, notPausedFilter}
	if after != nil {
		at := after.Lookup("finished_at")
		id := after.Lookup("_id")
		filter = bson.D{isExecution, notPausedFilter, e("$or", bson.A{
			bson.D{e("finished_at", at), e("_id", op("$gt", id))},
			bson.D{e("finished_at", bson.D{e("$gt", at), e("$lt", before)})},
		})}
	}
	fields := bson.D{e("finished_at", 1), e("version", 1), e("parent_id", 1), e("keep", r.mustNotPurgeExpr(now))}
	fields = append(fields, e("data", cond(lastCommitByThisLibraryExpr, removeField, "$data")))
	return Query{Filter: filter, Fields: fields, Sort: ascendingSort("finished_at", "_id"), Limit: limit}
}

// PurgeFilter returns the filter that deletes a document found by FinishedQuery. The filter checks again that
// the version is unchanged, that finished_at is before the given time, and that mustNotPurgeExpr is false.
func (r *Rules) PurgeFilter(doc bson.Raw, before, now float64) bson.D {
	version := e("version", op("$exists", false))
	if v := doc.Lookup("version"); v.Type != 0 {
		version.Value = v
	}
	return bson.D{e("_id", doc.Lookup("_id")), version, e("finished_at", op("$lt", before)), e("$expr", not(r.mustNotPurgeExpr(now)))}
}

// SnapshotStringQuery returns a query that extracts one string from the JSON snapshot of each given execution, without
// fetching the snapshot. The string is the value of the first string member with the given name, at any depth, if that
// value has exactly size bytes. SnapshotString decodes the result.
func SnapshotStringQuery(ids []string, name string, size int) Query {
	return Query{Filter: AnyID(ids), Fields: op("member", SnapshotStringExpr(name, size)), Hint: OnlyID}
}

// SnapshotStringExpr is the expression with which SnapshotStringQuery fills the field "member".
func SnapshotStringExpr(name string, size int) bson.D {
	// One damaged snapshot must not fail the whole query. That rules out $regexFind, which fails on invalid UTF-8. $substrBytes fails
	// only if the substring splits a character, which cannot happen here because both of its ends are at quotation marks.
	prefix := `"` + name + `":"`
	text := cond(hasType("$data", "string"), "$data", "")
	plus := func(n int) bson.D { return op("$add", bson.A{"$$at", n}) }
	hasSize := compare(op("$indexOfBytes", bson.A{text, `"`, plus(len(prefix))}), "$eq", plus(len(prefix)+size))
	member := cond(and(compare("$$at", "$gte", 0), hasSize), op("$substrBytes", bson.A{text, "$$at", len(prefix) + size}), "")
	return op("$let", bson.D{e("vars", op("at", op("$indexOfBytes", bson.A{text, prefix}))), e("in", member)})
}

// SnapshotArrayExpr returns an expression for the JSON text of the first array with the given name in the snapshot, or "" if there
// is none. The text ends at the first "]", so the array's elements must not contain that character.
func SnapshotArrayExpr(name string) bson.D {
	prefix := `"` + name + `":`
	text := cond(hasType("$data", "string"), "$data", "")
	start := op("$add", bson.A{"$$at", len(prefix)})
	size := op("$subtract", bson.A{op("$indexOfBytes", bson.A{text, "]", start}), start})
	array := op("$substrBytes", bson.A{text, start, op("$max", bson.A{0, op("$add", bson.A{size, 1})})})
	return letExpr("at", op("$indexOfBytes", bson.A{text, prefix + "["}), cond(compare("$$at", "$gte", 0), array, ""))
}

// SnapshotString returns the string that SnapshotStringExpr has put into a field of doc, or "".
func SnapshotString(doc bson.Raw, field string) string {
	member, _ := rawbson.OptionalString(doc.Lookup(field))
	_, value, _ := strings.Cut(member, `":"`)
	return value
}

// mustNotPurgeExpr tests whether a document must be kept although it has a finished_at.
func (r *Rules) mustNotPurgeExpr(now float64) bson.D {
	// Check the status, because a running execution can have a finished_at in two cases. Config.FinishedStatuses may have changed. Or
	// AppendTrace set the field, and the Python library harel then made the first commit, which neither removes the field nor stores a
	// status.
	isUnfinished := and(not(neverCommittedExpr), not(r.hasFinishedStatusExpr()))
	return or(
		isUnfinished, isPausedExpr,
		hasEntriesExpr("outbox"), hasEntriesExpr("spawns"), hasEntriesExpr("dead"), timersAreDamagedExpr,
		compare(timersArrayExpr, "$ne", bson.A{}),
		compare(activeLeaseEndExpr(now), "$ne", nil),
	)
}

func (r *Rules) hasFinishedStatusExpr() bson.D {
	return op("$in", bson.A{"$status", literal(slices.AppendSeq([]string{}, maps.Keys(r.FinalStatuses)))})
}

// MustNotPurge reports whether an execution that FinishedQuery has found is unfinished or has pending work.
// If the Python library harel made the last commit, only the snapshot has the current status.
func (r *Rules) MustNotPurge(doc bson.Raw) bool {
	keep, _ := doc.Lookup("keep").BooleanOK()
	row, _ := RowOf([]byte(rawbson.String(doc.Lookup("data")))) // without a readable snapshot, the stored status decides
	return keep || row.Status != "" && !r.FinalStatuses[row.Status]
}

// ActiveParentsQuery returns a query for the parents of docs that are still running or have pending work.
// Such a parent may still need its children, so a purge checks it first. A parent that was never committed
// does not count as running. ok is false if none of docs has a parent.
func (r *Rules) ActiveParentsQuery(docs []bson.Raw, now float64) (q Query, ok bool) {
	var parents []bson.RawValue
	for _, doc := range docs {
		if parent := doc.Lookup("parent_id"); parent.Type == bson.TypeString {
			parents = append(parents, parent)
		}
	}
	running := or(and(not(neverCommittedExpr), not(isTimeExpr("$finished_at"))), r.mustNotPurgeExpr(now))
	fields := bson.D{e("spawns.child_id", 1), e("dead.entry.child_id", 1)}
	return Query{Filter: append(AnyRawID(parents), e("$expr", running)), Fields: fields}, len(parents) > 0
}

// ChildIDs returns the IDs of the children that the parent's pending or dead-lettered spawns would create.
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
