package document

import "go.mongodb.org/mongo-driver/v2/bson"

// These projections serve listings that show no payloads. An event or a child's input can have megabytes, so they replace each with
// the smallest value that still decodes.
var (
	// StuckFieldsWithoutPayloads can replace the Fields of StuckQuery.
	StuckFieldsWithoutPayloads = bson.D{
		e("stuck_at", 1), e("paused_at", 1), e("lease", 1), e("timers", 1), e("outbox", firstBlankEntryExpr("$outbox")), e("spawns", firstBlankEntryExpr("$spawns")),
	}
	// DeadLettersWithoutPayloads can replace the Fields of DeadLettersQuery.
	DeadLettersWithoutPayloads = op("dead", cond(op("$isArray", "$dead"), mapExpr("$dead", blankDeadLetterExpr), "$dead"))

	blankDeadLetterExpr = cond(isSubdocumentExpr("$$this"), mergeObjects("$$this", bson.D{e("entry", blankPayloadExpr("$$this.entry")), e("value", blankPayloadExpr("$$this.value"))}), "$$this")
)

func blankPayloadExpr(entry string) bson.D {
	blank := func(field string, value any) bson.D {
		return cond(hasType(entry+"."+field, "missing"), bson.D{}, op(field, literal(value)))
	}
	return cond(isSubdocumentExpr(entry), mergeObjects(entry, blank("event", "0"), blank("context", bson.D{})), entry)
}

func firstBlankEntryExpr(path string) bson.D {
	return cond(op("$isArray", path), mapExpr(op("$slice", bson.A{path, 1}), blankPayloadExpr("$$this")), path)
}
