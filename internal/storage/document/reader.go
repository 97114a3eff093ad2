package document

import (
	"fmt"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// Damage names a field that cannot be decoded, and the reason.
type Damage struct{ Field, Reason string }

// Reader decodes the fields of one document and records the first damaged field. Documents may be written in
// other languages or by hand, so it accepts integers of any width and treats null as missing. A field of any
// other unexpected type is recorded as damaged.
type Reader struct {
	ID     string
	Damage *Damage // first damaged field, or nil

	doc bson.Raw
	// fieldEnds holds the offsets at which the first fields of doc end. Field fills it on first use. It is an array to avoid an allocation.
	fieldEnds [24]int32
	numFields int
}

// Read returns a Reader for a document whose execution ID is known.
func Read(id string, doc bson.Raw) *Reader { return &Reader{ID: id, doc: doc} }

// ReadFound returns a Reader for a query result, taking the execution ID from _id. It sets Reader.Damage if
// _id is empty or not a string.
func ReadFound(doc bson.Raw) *Reader {
	r := &Reader{doc: doc}
	id := r.Field("_id")
	var ok bool
	switch r.ID, ok = id.StringValueOK(); {
	case !ok:
		r.ID = id.String()
		r.SetDamage("_id", "is "+rawbson.TypeName(id)+", not a string")
	case r.ID == "":
		r.SetDamage("_id", "is empty")
	}
	return r
}

// Document returns the document that r reads.
func (r *Reader) Document() bson.Raw { return r.doc }

// SetDamage records a damaged field, unless one is already recorded.
func (r *Reader) SetDamage(field, reason string) {
	if r.Damage == nil {
		r.Damage = &Damage{field, reason}
	}
}

// Field is like bson.Raw.Lookup, but parses the document only once for all calls.
func (r *Reader) Field(name string) bson.RawValue {
	if r.numFields == 0 {
		r.findFieldEnds()
	}
	start := firstFieldOffset
	for _, end := range r.fieldEnds[:r.numFields] {
		e := r.doc[start:end]
		nameEnd := 1 + len(name)
		if len(e) > nameEnd && e[nameEnd] == 0 && string(e[1:nameEnd]) == name {
			return bson.RawElement(e).Value()
		}
		start = end
	}
	if r.numFields == len(r.fieldEnds) {
		return r.doc.Lookup(name)
	}
	return bson.RawValue{}
}

const firstFieldOffset int32 = 4 // a document begins with its length

func (r *Reader) findFieldEnds() {
	end := firstFieldOffset
	for e := range rawbson.Elements(r.doc) {
		end += int32(len(e))
		r.fieldEnds[r.numFields] = end
		r.numFields++
		if r.numFields == len(r.fieldEnds) {
			return
		}
	}
}

// Text returns a string field, or "" if it is missing.
func (r *Reader) Text(field string) string {
	s, ok := rawbson.OptionalString(r.Field(field))
	if !ok {
		r.SetDamage(field, "is "+r.Field(field).Type.String()+", not a string")
	}
	return s
}

// TextIn returns a string field of entry, which is an element of the named array. The array name is used only
// to report a field of the wrong type.
func (r *Reader) TextIn(entry bson.Raw, array, field string) string {
	s, ok := rawbson.OptionalString(entry.Lookup(field))
	if !ok {
		r.SetDamage(array+"."+field, "is "+rawbson.TypeName(entry.Lookup(field))+", not a string")
	}
	return s
}

// Seq returns the sequence number of an event or spawn.
func (r *Reader) Seq(kind Kind, entry bson.Raw) int64 {
	n, ok := rawbson.WholeNumber(entry.Lookup("seq"))
	if !ok {
		r.SetDamage(kind.Field()+".seq", "is "+rawbson.TypeName(entry.Lookup("seq"))+", not a whole number")
	}
	return n
}

// Seconds returns a time field. ok is false if it is missing or damaged.
func (r *Reader) Seconds(field string) (s float64, ok bool) {
	v := r.Field(field)
	if rawbson.IsMissing(v) {
		return 0, false
	}
	if s, ok = ReadSeconds(v); !ok {
		r.SetDamage(field, "is not a time in seconds: "+v.String())
	}
	return s, ok
}

// Version returns the document's version. It records a missing or invalid version in r.Damage.
func (r *Reader) Version() int64 {
	v := r.Field("version")
	n, ok := rawbson.WholeNumber(v)
	if !ok || n < 0 {
		r.SetDamage("version", "is "+rawbson.TypeName(v)+", not a non-negative integer")
	}
	return n
}

// Snapshot returns the encoded snapshot. isJSON is false if it is stored as binary.
func (r *Reader) Snapshot() (data []byte, isJSON bool) { return r.Encoded("data", r.Field("data")) }

// Encoded returns the bytes of a codec-encoded value, and whether they are stored as a JSON string.
func (r *Reader) Encoded(field string, v bson.RawValue) (data []byte, isJSON bool) {
	if text, ok := rawbson.StringBytes(v); ok {
		return slices.Clone(text), true
	}
	if _, b, ok := v.BinaryOK(); ok {
		return slices.Clip(b), false // clip, so that an append cannot overwrite the next field
	}
	r.SetDamage(field, "is "+rawbson.TypeName(v)+", neither a string nor binary")
	return nil, false
}

// Values returns the elements of an array field, or nil if it is missing.
func (r *Reader) Values(field string) []bson.RawValue {
	v := r.Field(field)
	if rawbson.IsMissing(v) {
		return nil
	}
	arr, ok := v.ArrayOK()
	if !ok {
		r.SetDamage(field, "is "+rawbson.TypeName(v)+", not an array")
		return nil
	}
	values, err := arr.Values()
	if err != nil {
		r.SetDamage(field, err.Error())
	}
	return values
}

// Documents returns the subdocuments in an array field. It records any other element in r.Damage.
func (r *Reader) Documents(field string) []bson.Raw {
	values := r.Values(field)
	docs := make([]bson.Raw, 0, len(values))
	for i, v := range values {
		doc, ok := v.DocumentOK()
		if !ok {
			r.SetDamage(fmt.Sprintf("%s.%d", field, i), "is "+v.Type.String()+", not a document")
			continue
		}
		docs = append(docs, doc)
	}
	return docs
}

// StoredTimer is a timer decoded from a document.
type StoredTimer struct {
	Field   string // key in the timers subdocument
	At      float64
	Carried string // propagated metadata; may be empty
}

// Timers returns all timers, in stored order.
func (r *Reader) Timers() []StoredTimer {
	v := r.Field("timers")
	if rawbson.IsMissing(v) {
		return nil
	}
	doc, ok := v.DocumentOK()
	if !ok {
		r.SetDamage("timers", "is "+rawbson.TypeName(v)+", not a document")
		return nil
	}
	elements, err := doc.Elements()
	if err != nil {
		r.SetDamage("timers", err.Error())
	}
	var all []StoredTimer
	carried := valuesByTimerName(r.Field("timers_carried"))
	for _, e := range elements {
		if at, ok := r.readTimerTime(e.Key(), e.Value()); ok {
			all = append(all, StoredTimer{e.Key(), at, readTimerMetadata(carried[e.Key()], at)})
		}
	}
	return all
}

func (r *Reader) readTimerTime(field string, v bson.RawValue) (at float64, ok bool) {
	if at, ok = ReadSeconds(v); !ok {
		r.SetDamage("timers."+field, "is not a time in seconds: "+v.String())
	}
	return at, ok
}
