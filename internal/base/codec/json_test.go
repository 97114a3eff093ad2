package codec_test

import (
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/codec"
)

const invalidUTF8 = "a\xffb"

type (
	polygon interface{ Area() int }
	square  struct{ Side int }

	writesJSON      struct{ Cents int } // writes a string, which cannot be decoded into a struct
	writesHidden    struct{ cents int } // writes an object, which decodes as zero
	addsTotal       struct{ Cents int } // writes a further member
	secret          string              // writes "***"
	readsText       int                 // writes a number, but reads only text
	writesText      int
	byPointer       struct{ a int } // its text methods have pointer receivers
	readsShape      struct{ Shape polygon }
	structKey       struct{ A int }
	Inner           struct{ N int }
	hiddenInner     struct{ N int }
	streamed        struct{ text string } // has only the methods of version 2
	dateOnly        struct{ time.Time }   // writes a date, but inherits UnmarshalJSON
	parsesDate      struct{ time.Time }   // the reverse
	optional[T any] struct {              // declares the methods that it could inherit
		time.Time
		Value T
	}
	list struct {
		Next  *list
		Shape polygon `json:",omitempty"`
	}
	spinLock struct{ state int32 }

	card           struct{ Number string } // masks its number
	withDefaults   struct{ Err error }     // decodes like a plain struct
	namedByPointer int                     // has only MarshalText, with a pointer receiver
	panicsWhenRead int
	inheritsReader struct {
		withDefaults
		Cents int
	}
	stamped struct { // writes its time in UTC, and a further member
		At    time.Time
		Meta  any
		Lines []writesHidden
	}
)

func (s square) Area() int                        { return s.Side * s.Side }
func (w writesJSON) MarshalJSON() ([]byte, error) { return fmt.Appendf(nil, `"%d.00"`, w.Cents), nil }
func (w writesHidden) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, `{"cents":%d}`, w.cents), nil
}
func (a addsTotal) MarshalJSON() ([]byte, error) {
	return fmt.Appendf(nil, `{"Cents":%d,"Total":%d}`, a.Cents, 2*a.Cents), nil
}
func (secret) MarshalJSON() ([]byte, error)         { return []byte(`"***"`), nil }
func (r *readsText) UnmarshalText(b []byte) error   { *r = readsText(len(b)); return nil }
func (writesText) MarshalText() ([]byte, error)     { return []byte("red"), nil }
func (b *byPointer) MarshalText() ([]byte, error)   { return []byte(strings.Repeat("x", b.a)), nil }
func (b *byPointer) UnmarshalText(s []byte) error   { b.a = len(s); return nil }
func (r *readsShape) UnmarshalJSON([]byte) error    { r.Shape = square{1}; return nil }
func (structKey) MarshalText() ([]byte, error)      { return []byte("k"), nil }
func (d dateOnly) MarshalJSON() ([]byte, error)     { return json.Marshal(d.Format(time.DateOnly)) }
func (o optional[T]) MarshalJSON() ([]byte, error)  { return json.Marshal(o.Value) }
func (o *optional[T]) UnmarshalJSON(b []byte) error { return json.Unmarshal(b, &o.Value) }
func (s *spinLock) Lock()                           { s.state = 1 }
func (s *spinLock) Unlock()                         { s.state = 0 }

func (c *card) MarshalJSON() ([]byte, error)         { return []byte(`{"Number":"****"}`), nil }
func (*namedByPointer) MarshalText() ([]byte, error) { return []byte("name"), nil }
func (*panicsWhenRead) UnmarshalJSON([]byte) error   { panic("not implemented") }
func (inheritsReader) MarshalJSON() ([]byte, error)  { return []byte(`{"Cents":1}`), nil }

func (s stamped) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]any{"At": s.At.UTC(), "Meta": s.Meta, "Unix": s.At.Unix()})
}

func (w *withDefaults) UnmarshalJSON(b []byte) error {
	type plain withDefaults
	return json.Unmarshal(b, (*plain)(w))
}

func (p *parsesDate) UnmarshalJSON(b []byte) (err error) {
	p.Time, err = time.Parse(`"2006-01-02"`, string(b))
	return err
}

func (s streamed) MarshalJSONTo(e *jsontext.Encoder) error { return jsonv2.MarshalEncode(e, s.text) }
func (s *streamed) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	return jsonv2.UnmarshalDecode(d, &s.text)
}

func requireRefused(t *testing.T, v any, readAs reflect.Type, path, reason string) {
	t.Helper()
	_, err := codec.EncodeJSON(v, readAs)
	encodeErr, ok := errors.AsType[*codec.EncodeError](err)
	require.True(t, ok, "%T: %v", v, err)
	require.Equal(t, path, encodeErr.Path, "%T", v)
	require.Contains(t, encodeErr.Reason, reason, "%T", v)
}

// The module tests/values has the ordinary cases, on every path.
func TestValueThatLosesDataIsRefused(t *testing.T) {
	t.Parallel()
	type Outer struct{ time.Time }
	for _, test := range []struct {
		v            any
		path, reason string
	}{
		{map[int][2]error{7: {nil, context.DeadlineExceeded}}, ".7[1]", "interface type error"},
		{struct{ Zone *time.Location }{time.Local}, ".Zone.name", "MarshalJSON"},
		{struct{ N, n int }{0, 1}, ".n", "export the field"},
		{struct{ M *sync.Map }{filledSyncMap()}, ".M.m", "sync.Map"},
		{struct {
			Outer
			N int
		}{N: 1}, ".N", "inherits MarshalJSON from the embedded codec_test.Outer"},
		{struct {
			streamed
			N int
		}{N: 1}, ".N", "inherits MarshalJSONTo"},
		{struct {
			*Inner
			square `json:"N"`
		}{Inner: &Inner{1}}, ".Inner.N", "give each its own json tag"},
		{[]any{bson.A{&bson.Decimal128{}}}, "[0][0]", "holds a bson.Decimal128"},
		{map[string]any{"a": invalidUTF8}, "", `at "a": invalid UTF-8`},
		{[]struct{ A, B float64 }{{}, {B: math.Inf(1)}}, "", `at "1.B": json: unsupported value: +Inf`},
		{struct{ A []float64 }{[]float64{1, math.NaN()}}, "", `at "A.1": `},
		{struct{ A []float64 }{[]float64{math.NaN()}}, "", `at "A.0": `},
		{struct{ A map[string]int }{map[string]int{"a": 1, invalidUTF8: 1}}, "", `at "A": `},
		{math.NaN(), "", "cannot be encoded: "},
		{map[string]int{invalidUTF8: 1}, "", "invalid UTF-8"},
		{streamed{invalidUTF8}, "", "invalid UTF-8"},
		{[]json.RawMessage{[]byte(`"\ud800\u0041"`)}, "", "surrogate"},
	} {
		requireRefused(t, test.v, nil, test.path, test.reason)
		requireRefused(t, test.v, reflect.TypeOf(test.v), test.path, test.reason)
	}
}

func filledSyncMap() *sync.Map {
	m := new(sync.Map)
	m.Store(1, 2)
	return m
}

func TestDriversTypeIsRefusedOnlyIfItIsDecodedIntoAnInterface(t *testing.T) {
	t.Parallel()
	id := bson.NewObjectID()
	requireRefused(t, id, reflect.TypeFor[any](), "", "holds a bson.ObjectID")
	for _, v := range []any{id, []bson.ObjectID{id}, []any{struct{ ID bson.ObjectID }{id}, []bson.ObjectID{}, (*bson.ObjectID)(nil)}} {
		_, err := codec.EncodeJSON(v, nil)
		require.NoError(t, err)
	}
}

func TestValueThatItsOwnTypeCannotDecodeCanOnlyBeSent(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		v            any
		path, reason string
	}{
		{writesJSON{1}, "", "cannot be decoded"},
		{struct{ A *writesHidden }{&writesHidden{1}}, ".A.cents", "would be lost"},
		{struct{ B readsText }{}, ".B", "cannot be decoded"},
		{[]writesText{1}, ".0", "cannot be decoded"},
		{struct{ C map[structKey]int }{map[structKey]int{{}: 1}}, ".C.k", "cannot be decoded"},
		{struct{ D map[writesText]int }{map[writesText]int{1: 1}}, ".D.red", "cannot be decoded"},
		{struct{ E dateOnly }{}, "", "parsing time"},
		{struct{ F parsesDate }{}, "", "parsing time"},
		{struct{ G card }{card{"4242"}}, ".G", "changes or omits data"},
		{withDefaults{context.DeadlineExceeded}, ".Err", "use a concrete type"},
		{list{Next: &list{Shape: square{}}}, ".Next.Shape", "use a concrete type"},
		{struct{ *hiddenInner }{&hiddenInner{1}}, ".N", "embedded pointer"},
		{stamped{Lines: []writesHidden{{1}}}, ".Lines[0].cents", "would be lost"},
		{inheritsReader{Cents: 1}, ".Cents", "inherits UnmarshalJSON"},
		{struct{ *time.Time }{new(time.Now())}, "", "panic"},
		{panicsWhenRead(1), "", "panic: not implemented"},
	} {
		v := test.v
		requireRefused(t, v, reflect.TypeOf(v), test.path, test.reason)
		for _, readAs := range []reflect.Type{nil, reflect.TypeFor[any]()} {
			_, err := codec.EncodeJSON(v, readAs)
			require.NoError(t, err, "%T", v)
		}
	}
}

func TestValueThatLosesNothingArrives(t *testing.T) {
	t.Parallel()
	for _, v := range []any{
		"\uFFFD\U0001F600\u2028\x00<", `\ud800`, []byte(invalidUTF8), list{Next: &list{}}, addsTotal{1}, streamed{"a"},
		map[string]readsShape{"a": {square{1}}}, struct{ W *writesJSON }{}, writesHidden{}, map[structKey]int(nil),
		map[float64]int{1.5: 1}, map[any]int{"a": 1}, map[byPointer]int{{1}: 1}, map[namedByPointer]big.Int{1: *big.NewInt(5)},
		map[string]byPointer{"a": {2}}, map[byPointer]byPointer{{1}: {2}}, optional[int]{Value: 1}, struct{ *hiddenInner }{},
		withTag(",omitempty", readsText(0)),
		struct{ hiddenInner }{hiddenInner{1}}, struct{ netip.Addr }{netip.IPv6Loopback()}, struct{ big.Int }{*big.NewInt(5)},
		struct {
			N int      `json:",string"`
			B *big.Int `json:",string"` //nolint:staticcheck // users do that, and encoding/json ignores the option
		}{1, big.NewInt(5)},
	} {
		text, err := codec.EncodeJSON(v, reflect.TypeOf(v))
		require.NoError(t, err, "%T", v)
		decoded := reflect.New(reflect.TypeOf(v))
		require.NoError(t, codec.DecodeJSON(text, decoded.Interface()))
		require.Equal(t, v, decoded.Elem().Interface())
	}
}

func TestDataThatTheUserHasExcludedIsNoLoss(t *testing.T) {
	t.Parallel()
	locked := &struct {
		spin   spinLock
		locker sync.Locker
		parts  [2]struct{ mu sync.Mutex }
		cache  []int
		locate func()
		done   chan int
		Shape  polygon `json:"-"`
	}{locker: new(sync.Mutex), cache: []int{}, locate: func() {}, done: make(chan int), Shape: square{1}}
	locked.spin.Lock()
	locked.parts[1].mu.Lock()
	for _, v := range []any{locked, secret("x"), stamped{At: time.Now().In(time.FixedZone("", 3600)), Meta: paid{"o", 1}}} {
		_, err := codec.EncodeJSON(v, reflect.TypeOf(v))
		require.NoError(t, err)
	}
}

func TestPointerMethodsChangeNoOtherPartOfTheJSON(t *testing.T) {
	t.Parallel()
	others := []any{
		map[secret]secret{"a": "b"}, map[currency]currency{"usd": "eur"}, map[netip.Addr][]int{netip.IPv6Loopback(): nil}, time.Second,
		map[namedByPointer]int{1: 1},
	}
	want, err := json.Marshal(append(others, 5))
	require.NoError(t, err)
	got, err := codec.EncodeJSON(append(others, *big.NewInt(5)), nil)
	require.NoError(t, err)
	require.Equal(t, string(want), string(got))
}

func TestCyclicAndDeepValuesAreRefused(t *testing.T) {
	t.Parallel()
	deep := func(levels int) (l *list) {
		for range levels {
			l = &list{Next: l}
		}
		return l
	}
	_, err := codec.EncodeJSON(deep(10_000), nil)
	require.NoError(t, err)
	requireRefused(t, deep(10_001), nil, "", "exceeded max depth")
	requireRefused(t, deep(1_000_000), nil, "", "exceeded max depth")
	cyclic := map[string]any{}
	cyclic["a"] = cyclic
	cyclic["b"] = cyclic
	requireRefused(t, cyclic, nil, "", "cycle")
}

func TestRawJSONMustBeReadableInAnyLanguage(t *testing.T) {
	t.Parallel()
	for _, text := range []string{``, `{`, `1 2`, `"` + invalidUTF8 + `"`, `"\ud800"`, `"\uDC00x"`, `{"\ud800\\udc00":1}`} {
		require.Error(t, codec.CheckRawJSON([]byte(text)), text)
	}
	require.NoError(t, codec.CheckRawJSON([]byte(` {"a":"\ud83d\ude00\\ud800\ufffd","a":1}`)))
}

func TestBSONUsesTheMethodsOfJSONv2(t *testing.T) {
	t.Parallel()
	var decoded struct{ S streamed }
	doc, err := codec.EncodeDocument(struct{ S streamed }{streamed{"a"}})
	require.NoError(t, err)
	require.NoError(t, codec.DecodeDocument(doc, &decoded))
	require.Equal(t, "a", decoded.S.text)
}
