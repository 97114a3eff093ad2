package document

import "go.mongodb.org/mongo-driver/v2/bson"

// adoptFields projects the fields needed to validate a document. It includes the snapshot only if another
// writer made the last commit, or if a header field is damaged.
var adoptFields = bson.D{
	e("version", 1), e("commits", 1), e("outbox", 1), e("spawns", 1), e("timers", 1),
	e("definition_id", 1), e("parent_id", 1), e("status", 1), e("outcome", 1), e("active_path", 1),
	e("updated_at", 1), e("finished_at", 1), e("due_at", 1), e("timer_at", 1),
	e("data", cond(and(lastCommitIsOurs, hasValidHeader), remove, orElse("$data", nil))),
}

// hasValidHeader is an expression that checks the BSON types of the snapshot and the header fields.
var hasValidHeader = and(
	hasType("$definition_id", "string"), hasType("$status", "string"), hasType("$outcome", "string"), hasType("$active_path", "string"),
	hasType("$parent_id", "string", "null"), hasType("$data", "string", "binData"), isTime("$updated_at"),
	or(hasType("$finished_at", "missing"), isTime("$finished_at")),
)

// validLabels is an expression that drops malformed labels, which cannot be rebuilt from the snapshot.
var validLabels = cond(op("$isArray", "$labels"), filtered("$labels", hasType("$$this", "string")), remove)

// lastCommitIsOurs is an expression that tests whether this library, rather than harel, wrote the current
// version: one of the stored commit IDs then begins with that version.
var lastCommitIsOurs = func() bson.D {
	slots := cond(isDocument("$commits"), op("$objectToArray", "$commits"), bson.A{})
	version := op("$divide", bson.A{op("$toLong", op("$toDate", "$$this.v")), 1000}) // a commit ID's version occupies the ObjectID's timestamp bytes
	matches := and(compare(op("$type", "$$this.v"), "$eq", "objectId"), compare(version, "$eq", "$version"))
	return op("$anyElementTrue", mapped(slots, matches))
}()

// AdoptQuery returns a query for the next page of documents to adopt, in ID order.
func AdoptQuery(after string, limit int) Query {
	return Query{Filter: op("_id", Listing{}.idRange(after)), Fields: adoptFields, Sort: ascending("_id"), Limit: limit}
}

// Adopt returns the filter and update that recompute this library's fields in a document found by AdoptQuery.
// The server derives the times from the current document. Header fields are copied from harel's snapshot, and
// only if the version is unchanged.
func (r *Rules) Adopt(doc bson.Raw, now float64) (filter bson.D, update any) {
	filter = bson.D{e("_id", doc.Lookup("_id"))}
	if Read("", doc).IsStub() && doc.Lookup("outbox").Type == 0 { // only AppendTrace has written this document
		return append(filter, e("version", nil), e("data", nil), e("finished_at", nil)), op("$set", op("finished_at", now))
	}
	set := r.dueFields(now, op("$min", bson.A{timeOrNull("$due_at"), "$$next"})) // overdue work keeps its queue position
	set = append(set, e("labels", validLabels))
	if text, ok := doc.Lookup("data").StringValueOK(); ok && IsCount(doc.Lookup("version")) {
		if row, err := RowOf([]byte(text)); err == nil {
			filter = append(filter, e("version", doc.Lookup("version")))
			set = append(set, r.headerFromSnapshot(row, now)...)
		}
	}
	return filter, bson.A{op("$set", set), recomputeStuckAt}
}

// headerFromSnapshot returns $set fields that copy the header from a snapshot written by harel. A time
// missing from the snapshot falls back to the stored value, and then to now.
func (r *Rules) headerFromSnapshot(row Row, now float64) bson.D {
	parent := any(nil)
	if row.ParentID != "" {
		parent = row.ParentID
	}
	timeOrStored := func(path string, at *float64) any {
		if at != nil {
			return *at
		}
		return cond(isTime(path), path, now)
	}
	finished := any(remove)
	if r.FinalStatuses[row.Status] {
		finished = timeOrStored("$finished_at", row.Finished)
	}
	return bson.D{
		e("definition_id", literal(row.DefinitionID)), e("parent_id", literal(parent)), e("status", literal(row.Status)),
		e("outcome", literal(row.Outcome)), e("active_path", literal(row.ActivePath)),
		e("updated_at", timeOrStored("$updated_at", row.Updated)), e("finished_at", finished),
	}
}
