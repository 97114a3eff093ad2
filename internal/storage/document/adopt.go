package document

import "go.mongodb.org/mongo-driver/v2/bson"

// validateAndRepairProjection selects the fields that Adopt needs to validate and repair a document. The snapshot is
// fetched only if the fields copied from it, such as status, are damaged or may be out of date.
var validateAndRepairProjection = bson.D{
	e("version", 1), e("commits", 1), e("outbox", 1), e("spawns", 1), e("timers", 1),
	e("definition_id", 1), e("parent_id", 1), e("status", 1), e("outcome", 1), e("active_path", 1),
	e("updated_at", 1), e("finished_at", 1), e("due_at", 1), e("timer_at", 1),
	e("data", cond(and(lastCommitByThisLibraryExpr, hasValidSnapshotFieldTypesExpr), removeField, ifNull("$data", nil))),
}

// hasValidSnapshotFieldTypesExpr checks the BSON types of the snapshot and of the top-level fields copied from it.
var hasValidSnapshotFieldTypesExpr = and(
	hasType("$definition_id", "string"), hasType("$status", "string"), hasType("$outcome", "string"), hasType("$active_path", "string"),
	hasType("$parent_id", "string", "null"), hasType("$data", "string", "binData"), isTimeExpr("$updated_at"),
	or(hasType("$finished_at", "missing"), isTimeExpr("$finished_at")),
)

// validLabelsExpr is the labels array without its damaged (non-string) elements, which cannot be repaired.
var validLabelsExpr = cond(op("$isArray", "$labels"), filterExpr("$labels", hasType("$$this", "string")), removeField)

// lastCommitByThisLibraryExpr tests whether mongostore, not the Python library harel, made the last commit.
// Only mongostore stores commit IDs, so the expression looks for a commit ID for the current version.
var lastCommitByThisLibraryExpr = func() bson.D {
	slots := cond(isSubdocumentExpr("$commits"), op("$objectToArray", "$commits"), bson.A{})
	version := op("$divide", bson.A{op("$toLong", op("$toDate", "$$this.v")), 1000}) // a commit ID begins with its version, which $toDate reads as an ObjectID's timestamp
	matches := and(compare(op("$type", "$$this.v"), "$eq", "objectId"), compare(version, "$eq", "$version"))
	return op("$anyElementTrue", mapExpr(slots, matches))
}()

// AdoptQuery returns a query for the next page of documents to validate and repair, in ID order.
func AdoptQuery(after string, limit int) Query {
	return Query{Filter: op("_id", Listing{}.idRangeFilter(after)), Fields: validateAndRepairProjection, Sort: ascendingSort("_id"), Limit: limit}
}

// Adopt returns the filter and update that recompute due_at and the other derived fields of a document found
// by AdoptQuery. If doc includes a JSON snapshot, the update also copies fields such as status from it. The
// filter then checks the version, so that these copies cannot overwrite a newer commit.
func (r *Rules) Adopt(doc bson.Raw, now float64) (filter bson.D, update any) {
	filter = bson.D{e("_id", doc.Lookup("_id"))}
	if isOnlyTrace(doc) {
		return append(filter, e("version", nil), e("data", nil), e("finished_at", nil)), op("$set", op("finished_at", now))
	}
	set := r.dueAtAndTimerAtFields(now, op("$min", bson.A{timeOrNullExpr("$due_at"), "$$next"})) // never raise due_at, so that overdue work keeps its place in the claim order
	set = append(set, e("labels", validLabelsExpr))
	// The projection omits the snapshot if the stored status is current. finished_at may still be wrong, because
	// Config.FinishedStatuses may have changed since the last commit.
	if doc.Lookup("data").Type == 0 && !r.GuessesStatuses {
		set = append(set, e("finished_at", cond(r.hasFinishedStatusExpr(), ifNull("$finished_at", "$updated_at"), removeField)))
	}
	if text, ok := doc.Lookup("data").StringValueOK(); ok && IsCount(doc.Lookup("version")) {
		if row, err := RowOf([]byte(text)); err == nil {
			filter = append(filter, e("version", doc.Lookup("version")))
			set = append(set, r.copyFieldsFromSnapshot(row, now)...)
		}
	}
	return filter, bson.A{op("$set", set), recomputeStuckAtStage}
}

// copyFieldsFromSnapshot returns $set fields that copy a snapshot's status, parent and times to the top level
// of the document. If the snapshot lacks a time, the stored time is kept, or else now is used.
func (r *Rules) copyFieldsFromSnapshot(row Row, now float64) bson.D {
	parent := any(nil)
	if row.ParentID != "" {
		parent = row.ParentID
	}
	timeOrStored := func(path string, at *float64) any {
		if at != nil {
			return *at
		}
		return cond(isTimeExpr(path), path, now)
	}
	finished := any(removeField)
	if r.FinalStatuses[row.Status] {
		finished = timeOrStored("$finished_at", row.Finished)
	}
	return bson.D{
		e("definition_id", literal(row.DefinitionID)), e("parent_id", literal(parent)), e("status", literal(row.Status)),
		e("outcome", literal(row.Outcome)), e("active_path", literal(row.ActivePath)),
		e("updated_at", timeOrStored("$updated_at", row.Updated)), e("finished_at", finished),
	}
}
