package codec

import (
	"reflect"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// inputRegistry is like Registry, but stores a time as RFC 3339 text if a BSON date would lose its offset or part of a millisecond.
var inputRegistry = func() *bson.Registry {
	r := newRegistry()
	t := reflect.TypeFor[time.Time]()
	exact := exactTimeCodec{defaultCodec(r, t)}
	r.RegisterTypeEncoder(t, exact)
	r.RegisterTypeDecoder(t, exact)
	return r
}()

type exactTimeCodec struct{ driverCodec }

// EncodeValue writes a BSON date if that is exact, and text otherwise.
func (c exactTimeCodec) EncodeValue(ec bson.EncodeContext, vw bson.ValueWriter, v reflect.Value) error {
	at := v.Interface().(time.Time)
	_, offset := at.Zone()
	if offset%60 != 0 { // RFC 3339 has no seconds in an offset, as local mean time does, so the text would be another instant
		at = at.UTC()
		offset = 0
	}
	if offset == 0 && at.Nanosecond()%int(time.Millisecond) == 0 {
		return c.ValueEncoder.EncodeValue(ec, vw, v)
	}
	text, err := at.MarshalText()
	if err != nil {
		return &dataLossError{reason: "cannot be encoded: " + err.Error(), cause: err}
	}
	return vw.WriteString(string(text))
}

// DecodeValue reads both forms. The driver reads the text too, but converts it to UTC.
func (c exactTimeCodec) DecodeValue(dc bson.DecodeContext, vr bson.ValueReader, v reflect.Value) error {
	if vr.Type() != bson.TypeString {
		return c.ValueDecoder.DecodeValue(dc, vr, v)
	}
	text, err := vr.ReadString()
	if err != nil {
		return err
	}
	at, err := time.Parse(time.RFC3339Nano, text)
	v.Set(reflect.ValueOf(at))
	return err
}
