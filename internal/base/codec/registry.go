package codec

import (
	"encoding/json"
	"fmt"
	"math"
	"math/big"
	"reflect"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// Registry is a BSON registry that encodes like the driver's default one, but never loses data silently. The
// default registry rounds json.Number values. It also drops unexported fields, which hold all the data of
// types such as big.Int and netip.Addr. Registry stores such values without loss or returns a dataLossError.
var Registry = newRegistry()

// CommandRegistry is the registry of the store's collection handles. It works like Registry, except that the inserted IDs in the result of
// an insert are nil; see WithoutInsertedIDs.
var CommandRegistry = WithoutInsertedIDs(newRegistry())

// WithoutInsertedIDs changes r so that the driver does not decode the _id of each document that it inserts. That decoding takes a third of
// the driver's time for a batch. It is skipped by registering a no-op decoder for the struct type that the driver decodes into. If a later
// driver uses another type, inserts still work, but are slower.
func WithoutInsertedIDs(r *bson.Registry) *bson.Registry {
	type insertedID = struct {
		ID any `bson:"_id"`
	}
	skip := func(bson.DecodeContext, bson.ValueReader, reflect.Value) error { return nil }
	r.RegisterTypeDecoder(reflect.TypeFor[insertedID](), bson.ValueDecoderFunc(skip))
	return r
}

// dataLossError rejects a value that would not round-trip through BSON.
type dataLossError struct {
	reason string
	cause  error
}

func (e *dataLossError) Error() string { return e.reason }
func (e *dataLossError) Unwrap() error { return e.cause }

func newRegistry() *bson.Registry {
	r := bson.NewRegistry()
	structs := reflect.TypeFor[struct{}]()
	numbers := reflect.TypeFor[json.Number]()
	r.RegisterKindEncoder(reflect.Struct, structCodec{defaultCodec(r, structs)})
	r.RegisterKindDecoder(reflect.Struct, structCodec{defaultCodec(r, structs)})
	r.RegisterKindEncoder(reflect.Map, mapEncoder{defaultCodec(r, reflect.TypeFor[map[struct{}]struct{}]())})
	number := numberCodec{defaultCodec(r, numbers)}
	r.RegisterTypeEncoder(numbers, number)
	r.RegisterTypeDecoder(numbers, number)
	for _, kind := range []reflect.Kind{reflect.Func, reflect.Chan, reflect.Complex64, reflect.Complex128, reflect.Uintptr, reflect.UnsafePointer} {
		r.RegisterKindEncoder(kind, bson.ValueEncoderFunc(rejectUnsupportedType)) // the driver's own error would not include the field's path
	}
	return r
}

func rejectUnsupportedType(_ bson.EncodeContext, _ bson.ValueWriter, v reflect.Value) error {
	return fmt.Errorf("unsupported type %s", v.Type())
}

type driverCodec struct {
	bson.ValueEncoder
	bson.ValueDecoder
}

func defaultCodec(r *bson.Registry, t reflect.Type) (c driverCodec) {
	c.ValueEncoder, _ = r.LookupEncoder(t) // cannot fail for the driver's built-in types
	c.ValueDecoder, _ = r.LookupDecoder(t)
	return c
}

// structCodec encodes and decodes structs that are not driver types and have no BSON marshaler.
type structCodec struct{ driverCodec }

// EncodeValue encodes a struct field by field. If that would lose data in unexported fields, it calls the
// struct's own marshaler instead. If no suitable marshaler exists, it returns a dataLossError.
func (c structCodec) EncodeValue(ec bson.EncodeContext, vw bson.ValueWriter, v reflect.Value) error {
	s := structEncodingInfoOf(v.Type())
	for _, i := range s.ownDataIndexes {
		if s.hasEncodedFields && holdsData(v.Field(i)) {
			f := v.Type().Field(i)
			return &dataLossError{reason: "has the field " + f.Name + ", which " + unexportedFieldReason(v.Type(), f)}
		}
	}
	switch {
	case s.driverEncodesAllFields():
	case !s.hasEncodedFields && v.IsZero() && marshalerFails(ensureAddressable(v)): // a zero value that cannot marshal itself is stored as {}
	case !s.hasEncodedFields:
		marshaled, ok, err := callOwnMarshaler(ensureAddressable(v))
		if err != nil {
			return &dataLossError{reason: "cannot be encoded: " + err.Error(), cause: err}
		}
		if ok {
			return encodeMarshalerOutput(ec, vw, marshaled)
		}
		if anyFieldNonZero(v, s.skippedFieldIndexes) {
			return unexportedFieldsError(v.Type())
		}
	case s.skippedFieldsHoldData(v):
		if marshaled, ok, err := callOwnMarshaler(ensureAddressable(v)); ok && err == nil {
			if text, ok := marshaled.(string); ok { // DecodeValue calls this struct's unmarshaler only for a string
				return vw.WriteString(text)
			}
		}
		return unexportedFieldsError(v.Type())
	case s.typeCopyAvoidingReservedNames != nil:
		v = reinterpretAs(ensureAddressable(v), s.typeCopyAvoidingReservedNames)
		vw = keyUnescapingWriter{vw, s.keysToEscape}
	case s.typeCopyExposingEmbeddedStructs != nil:
		v = reinterpretAs(ensureAddressable(v), s.typeCopyExposingEmbeddedStructs)
	}
	return c.ValueEncoder.EncodeValue(ec, vw, v)
}

func unexportedFieldsError(t reflect.Type) error {
	return &dataLossError{reason: fmt.Sprintf("has type %s, whose unexported fields would be lost in BSON: implement MarshalBSONValue or pass a string", t)}
}

// DecodeValue decodes a struct that was written by EncodeValue or by the driver's default encoder.
func (c structCodec) DecodeValue(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value) error {
	s := structEncodingInfoOf(v.Type())
	switch {
	case s.driverEncodesAllFields() || !v.CanSet():
	case (!s.hasEncodedFields || vr.Type() == bson.TypeString) && hasUnmarshaler(v):
		return decodeWithOwnUnmarshaler(dc, vr, v)
	case s.typeCopyAvoidingReservedNames != nil:
		return c.decodeWithEscapedKeys(dc, vr, v, s)
	case s.typeCopyExposingEmbeddedStructs != nil:
		v = reinterpretAs(v, s.typeCopyExposingEmbeddedStructs)
	}
	return c.ValueDecoder.DecodeValue(dc, vr, v)
}

// numberCodec encodes and decodes json.Number. The driver encodes any number that is not an int64 as a
// double. If a double cannot hold the exact value, numberCodec uses Decimal128.
type numberCodec struct{ driverCodec }

// EncodeValue encodes the number without changing its value, or returns a dataLossError.
func (c numberCodec) EncodeValue(ec bson.EncodeContext, vw bson.ValueWriter, v reflect.Value) error {
	n := json.Number(v.String())
	if _, err := n.Int64(); err == nil {
		return c.ValueEncoder.EncodeValue(ec, vw, v)
	}
	f, floatErr := n.Float64()
	if floatErr == nil && equalNumbers(n.String(), strconv.FormatFloat(f, 'g', -1, 64)) {
		return c.ValueEncoder.EncodeValue(ec, vw, v)
	}
	if d, err := bson.ParseDecimal128(n.String()); err == nil && equalNumbers(n.String(), d.String()) {
		return vw.WriteDecimal128(d)
	}
	if floatErr == nil && (math.IsNaN(f) || math.IsInf(f, 0) || equalNumbers(n.String(), strconv.FormatFloat(f, 'x', -1, 64))) {
		return vw.WriteDouble(f) // a double holds the number exactly, although it prints with fewer digits
	}
	return &dataLossError{reason: "is not a number that BSON can represent exactly"}
}

// DecodeValue decodes the output of EncodeValue.
func (c numberCodec) DecodeValue(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value) error {
	if vr.Type() != bson.TypeDecimal128 {
		return c.ValueDecoder.DecodeValue(dc, vr, v)
	}
	d, err := vr.ReadDecimal128()
	if err == nil {
		v.SetString(d.String())
	}
	return err
}

// equalNumbers reports whether two numeric literals are exactly equal, or false if either cannot be parsed.
func equalNumbers(a, b string) bool {
	x, okX := new(big.Rat).SetString(a)
	y, okY := new(big.Rat).SetString(b)
	return okX && okY && x.Cmp(y) == 0
}
