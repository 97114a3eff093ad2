package document

import (
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/rawbson"
)

// container is an array or subdocument field that commits modify in place. The server rejects the update if
// the field has any other type, including null.
type container struct {
	field, bsonType string
	empty           any
}

var containers = []container{
	{"outbox", "array", bson.A{}}, {"spawns", "array", bson.A{}}, {"processed", "array", bson.A{}}, {"trace", "array", bson.A{}},
	{"timers", "object", bson.D{}}, {"commits", "object", bson.D{}}, {"seq_hi", "object", bson.D{}},
}

// containerTypes projects the BSON type of each container field, for CheckContainers.
var containerTypes = func() (types bson.D) {
	for _, c := range containers {
		types = append(types, e(c.field, op("$type", "$"+c.field)))
	}
	return types
}()

// CheckContainers inspects a document read with DiagnosticFields. It returns the array and subdocument fields
// that another writer has set to null, which RepairNull can fix, or else the first field of a wrong type.
func Unsound(doc bson.Raw) (nulls []Damage, damage *Damage) {
	for _, c := range containers {
		switch found, _ := rawbson.Text(rawbson.Within(doc, "types", c.field)); found {
		case c.bsonType, "missing":
		case "null", "undefined":
			nulls = append(nulls, Damage{c.field, "is null, not " + c.bsonType})
		default:
			return nil, &Damage{c.field, "is " + found + ", not " + c.bsonType}
		}
	}
	return nulls, nil
}

// RepairNull returns the filter and update that replace a null field with an empty array or subdocument.
func EmptyNull(id, field string) (filter, update bson.D) {
	for _, c := range containers {
		if c.field == field {
			update = op("$set", op(field, c.empty))
		}
	}
	return append(ByID(id), e(field, op("$type", bson.A{"null", "undefined"}))), update
}

// CheckGuardFields returns a damaged field that keeps the filter of a commit at version from ever matching,
// or nil if there is none.
func Stuck(doc bson.Raw, version int64) *Damage {
	slot := SlotKey(version)
	for _, f := range []struct {
		name    string
		value   bson.RawValue
		isValid func(bson.RawValue) bool
	}{
		{"trace_next", doc.Lookup("trace_next"), IsCount},
		{"commits." + slot, rawbson.Within(doc, "commits", slot), func(v bson.RawValue) bool { return v.Type == bson.TypeObjectID }},
		{"seq_hi.outbox", rawbson.Within(doc, "seq_hi", "outbox"), IsCount},
		{"seq_hi.spawn", rawbson.Within(doc, "seq_hi", "spawn"), IsCount},
	} {
		if !rawbson.Missing(f.value) && !f.isValid(f.value) {
			return &Damage{f.name, "is " + rawbson.TypeName(f.value) + " " + f.value.String()}
		}
	}
	return nil
}

// IsCount reports whether v is a non-negative integer.
func IsCount(v bson.RawValue) bool {
	n, ok := rawbson.WholeNumber(v)
	return ok && n >= 0
}

// hasValidContainers is an expression that tests whether every container field is absent or of the right
// type.
var hasValidContainers = func() bson.Raw {
	var all bson.A
	for _, c := range containers {
		all = append(all, isUnsetOrType("$"+c.field, c.bsonType))
	}
	return rawbson.Must(op("$and", all))
}()

// hasValidTraceNext is an expression that tests whether trace_next is absent or a non-negative integer.
var hasValidTraceNext = rawbson.Must(cond(op("$isNumber", "$trace_next"),
	and(compare("$trace_next", "$gte", 0), compare("$trace_next", "$lt", float64(1<<62)), compare("$trace_next", "$eq", op("$trunc", "$trace_next"))),
	isUnset("$trace_next"),
))

// nullContainersToEmpty holds the $set fields that replace null container fields with empty ones.
var nullContainersToEmpty = func() (set bson.D) {
	for _, c := range containers {
		set = append(set, e(c.field, cond(hasType("$"+c.field, "null", "undefined"), literal(c.empty), "$"+c.field)))
	}
	return set
}()
