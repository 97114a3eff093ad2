package codec

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"math/big"
	"net"
	"net/netip"
	"net/url"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
)

// encodeWithPlainDriver encodes v with the driver's default registry and the same tag settings.
func encodeWithPlainDriver(t *testing.T, v any) bson.Raw {
	t.Helper()
	var buf bytes.Buffer
	enc := bson.NewEncoder(bson.NewDocumentWriter(&buf))
	enc.UseJSONStructTags()
	require.NoError(t, enc.Encode(v))
	return buf.Bytes()
}

func TestEncodingMatchesPlainDriver(t *testing.T) {
	t.Parallel()
	link, err := url.Parse("https://u:p@host/p?q#f")
	require.NoError(t, err)
	at := time.Date(2024, 2, 29, 1, 2, 3, 456789000, time.FixedZone("x", 3600))
	locked := &sync.Mutex{}
	locked.Lock()
	for _, v := range []any{
		at, *link, link, id16{1}, net.IP{1, 2, 3, 4}, time.Second, json.RawMessage(`{"a":1}`), []byte{1}, float32(0.1), math.NaN(), math.Inf(1), uint64(math.MaxInt64), keyword(5),
		bson.NewObjectID(), bson.NewDecimal128(1, 2), bson.Regex{Pattern: "a"}, bson.Timestamp{T: 1}, bson.Binary{Subtype: 4, Data: []byte{1}}, bson.Raw{5, 0, 0, 0, 0}, bson.MinKey{},
		bson.RawValue{Type: bson.TypeString, Value: []byte("\x02\x00\x00\x00a\x00")}, bson.CodeWithScope{Code: "a", Scope: bson.D{{Key: "b", Value: bson.A{1}}}},
		json.Number("5"), json.Number("-0.1"), json.Number("1e300"), json.Number("1.10"), json.Number("9223372036854775807"),
		struct{}{}, &sync.Mutex{}, struct{ done chan int }{make(chan int)}, struct {
			sync.RWMutex
			N int
		}{N: 5},
		struct {
			*pointerMarshaler
			N int
		}{&pointerMarshaler{5}, 5},
		struct{ time.Time }{at}, struct {
			*time.Time
			note string
		}{note: "the marshaler of Time panics"}, struct {
			A int `bson:"x,omitempty" json:"y"`
			B int `json:"-"`
			c int `json:"-"`
		}{1, 2, 3},
		price{Currency: "EUR"}, quantity{Unit: "kg"}, cached{"a", "A"}, &guarded{"a", locked, true}, &pointerMarshaler{5},
		map[netip.Addr]int{netip.MustParseAddr("::1"): 1}, map[int]string{1: "a"}, &fs.PathError{Op: "open"}, (*amount)(nil), []any{nil, 1, "a", map[string]any{"b": int64(1)}},
	} {
		doc := bson.D{{Key: "v", Value: v}}
		got, err := EncodeDocument(doc)
		require.NoError(t, err, "%T", v)
		require.Equal(t, encodeWithPlainDriver(t, doc), got, "%T", v)
	}
}

func TestValuesWithHiddenFieldsRoundTrip(t *testing.T) {
	t.Parallel()
	decimal := amount{big.NewInt(1250), 2}
	for _, c := range []struct {
		v      any
		stored any
	}{
		{decimal, "1250e-2"}, {&decimal, "1250e-2"}, {amount{}, "0e-0"}, {*big.NewInt(math.MinInt64), "-9223372036854775808"}, {*big.NewRat(1, 3), "1/3"},
		{netip.MustParseAddr("::1"), "::1"}, {netip.MustParsePrefix("10.0.0.0/8"), "10.0.0.0/8"},
		{ordered{[]string{"z", "a"}}, bson.D{
			{Key: "z", Value: bson.A{int64(0), 1.5, decimal128(t, "12345678901234567890"), nil, bson.D{}}},
			{Key: "a", Value: bson.A{int64(1), 1.5, decimal128(t, "12345678901234567890"), nil, bson.D{}}},
		}}, {ordered{[]string{}}, bson.D{}},
		{quantity{"kg", 5}, "5 kg"}, {pointerMarshaler{5}, int32(5)},
		{json.Number("12345678901234567890"), decimal128(t, "12345678901234567890")}, {json.Number("0.1234567890123456789"), decimal128(t, "0.1234567890123456789")},
		{step{meta: meta{"ann", deeper{3}}, Kind: "paid"}, bson.D{{Key: "actor", Value: "ann"}, {Key: "depth", Value: int32(3)}, {Key: "kind", Value: "paid"}}},
		{taggedEmbedding{meta{Actor: "ann"}, "paid"}, bson.D{{Key: "about", Value: bson.D{{Key: "actor", Value: "ann"}, {Key: "depth", Value: int32(0)}}}, {Key: "kind", Value: "paid"}}},
	} {
		doc, err := EncodeDocument(map[string]any{"v": c.v})
		require.NoError(t, err)
		var stored bson.D
		require.NoError(t, bson.Unmarshal(doc, &stored))
		require.Equal(t, bson.D{{Key: "v", Value: c.stored}}, stored, "%T", c.v)

		back := reflect.New(reflect.MapOf(reflect.TypeFor[string](), reflect.TypeOf(c.v)))
		require.NoError(t, DecodeDocument(doc, back.Interface()), "%T", c.v)
		require.Equal(t, fmt.Sprint(c.v), fmt.Sprint(back.Elem().MapIndex(reflect.ValueOf("v"))), "%T", c.v)
	}
	top, err := EncodeDocument(&ordered{[]string{"z", "a"}})
	require.NoError(t, err)
	var back ordered
	require.NoError(t, DecodeDocument(top, &back))
	require.Equal(t, []string{"z", "a"}, back.keys)
}

func decimal128(t *testing.T, text string) bson.Decimal128 {
	t.Helper()
	d, err := bson.ParseDecimal128(text)
	require.NoError(t, err)
	return d
}

// The decoder also accepts the BSON that the driver's default encoder and other programs write for types with
// unexported fields.
func TestDecodeAlternativeRepresentations(t *testing.T) {
	t.Parallel()
	type fields struct {
		A amount
		B *big.Int
		C netip.Addr
		O ordered
		N json.Number
	}
	for _, c := range []struct {
		doc  bson.D
		want string
	}{
		{bson.D{{Key: "a", Value: bson.D{}}, {Key: "b", Value: bson.D{}}, {Key: "c", Value: bson.D{}}, {Key: "o", Value: bson.D{}}}, "{0e-0 0 invalid IP {[]} }"},
		{bson.D{{Key: "a", Value: nil}, {Key: "b", Value: nil}, {Key: "c", Value: nil}, {Key: "o", Value: nil}, {Key: "n", Value: nil}}, "{0e-0 <nil> invalid IP {[]} }"},
		{bson.D{{Key: "a", Value: 5}, {Key: "b", Value: int64(5)}, {Key: "n", Value: 1.5}}, "{5e-0 5 invalid IP {[]} 1.5}"},
		{bson.D{{Key: "b", Value: decimal128(t, "12345678901234567890")}}, "{0e-0 12345678901234567890 invalid IP {[]} }"},
	} {
		raw, err := bson.Marshal(c.doc)
		require.NoError(t, err)
		var f fields
		require.NoError(t, DecodeDocument(raw, &f), "%v", c.doc)
		require.Equal(t, c.want, fmt.Sprint(f), "%v", c.doc)
	}
	require.Error(t, DecodeDocument(encodeWithPlainDriver(t, bson.M{"c": "no address"}), &fields{}))
}

func TestLossyValuesAreRejectedWithPath(t *testing.T) {
	t.Parallel()
	var counter struct{ N atomic.Int64 }
	counter.N.Store(5)
	noForm := struct{ n int }{5}
	for path, v := range map[string]any{
		"": noForm, ".items[1].x": bson.M{"items": []any{1, bson.D{{Key: "a", Value: 1}, {Key: "x", Value: noForm}}}}, ".n": &counter,
		".price": map[string]price{"price": {"EUR", 5}}, ".p": bson.D{{Key: "p", Value: embedsPointer{&meta{Actor: "ann"}, "k"}}}, ".m": bson.M{"m": struct{ m sync.Map }{}, "k": 1},
		".zone": struct{ A, Zone any }{1, time.FixedZone("x", 5)}, ".num": bson.M{"num": json.Number(strings.Repeat("7", 40))}, ".tiny": bson.M{"tiny": json.Number("1e-9999")},
		".raw": struct{ Raw any }{struct{ loneSurrogate }{}}, ".fails": struct{ Fails any }{&failingMarshaler{1}},
	} {
		if m, ok := v.(bson.M); ok && m["m"] != nil {
			var full struct{ m sync.Map }
			full.m.Store(1, 1)
			m["m"] = &full
		}
		_, err := EncodeDocument(v)
		var refused *EncodeError
		require.ErrorAs(t, err, &refused, path)
		require.Equal(t, path, refused.Path, refused.Reason)
	}
	_, err := EncodeDocument(bson.M{"x": &failingMarshaler{1}})
	require.ErrorIs(t, err, errMarshalFailed)
	_, err = EncodeDocument(bson.D{{Key: "a", Value: 1}, {Key: "b", Value: []any{uint64(math.MaxUint64)}}})
	require.ErrorContains(t, err, "cannot be encoded as a BSON document: b[0]: 18446744073709551615")
	_, err = EncodeDocument(bson.D{{Key: "a", Value: 1}, {Key: "b", Value: struct {
		N int
		F func()
	}{}}})
	require.ErrorContains(t, err, "cannot be encoded as a BSON document: b.f: unsupported type func()")
}

func TestCyclicValuesAreRejected(t *testing.T) {
	t.Parallel()
	type node struct{ Parent, Any any }
	circle, m, list := &node{}, map[string]any{}, make([]any, 1)
	circle.Parent, m["m"], list[0] = circle, m, list
	for _, v := range []any{circle, m, bson.D{{Key: "l", Value: list}}, map[string]any{"a": circle}} {
		_, err := EncodeDocument(v)
		require.EqualError(t, err, "is nested deeper than 150 levels")
	}
	_, err := EncodeDocument(bson.D{{Key: "a", Value: 1}}) // the failures must not leave a broken writer in the pool
	require.NoError(t, err)
}

var errMarshalFailed = errors.New("marshaler failed")

type (
	loneSurrogate    struct{}
	failingMarshaler struct{ n int }
)

func (loneSurrogate) MarshalJSON() ([]byte, error)     { return []byte(`"\ud800"`), nil }
func (*failingMarshaler) MarshalText() ([]byte, error) { return nil, errMarshalFailed }

// An error is stored as its message, because it cannot be decoded back into the interface.
func TestErrorsAreStoredAsTheirText(t *testing.T) {
	t.Parallel()
	doc, err := EncodeDocument(struct{ Err error }{fmt.Errorf("pay: %w", errMarshalFailed)})
	require.NoError(t, err)
	require.Equal(t, "pay: marshaler failed", doc.Lookup("err").StringValue())
}

// FuzzRoundTrip checks that a value is either rejected or has the same JSON after a round trip through BSON.
func FuzzRoundTrip(f *testing.F) {
	type inner struct {
		Amount amount `json:"amount"`
		Number any    `json:"number"`
	}
	type everything struct {
		meta
		inner `json:"inner"`
		Text  string             `json:"text"`
		Big   *big.Int           `json:"big"`
		Float float64            `json:"float"`
		Whole int64              `json:"whole,omitempty"`
		Bytes []byte             `json:"bytes"`
		Addr  netip.Addr         `json:"addr"`
		Map   map[string]*amount `json:"map"`
		List  []inner            `json:"list"`
	}
	f.Add("a", int64(5), 1.5, "1", []byte{1})
	f.Add("a\xff", int64(math.MaxInt64), math.NaN(), "12345678901234567890", []byte(nil))
	f.Add("\uFFFD.$", int64(math.MinInt64), 1e300, "0.12345678901234567890123", []byte("0123456789abcdef"))
	f.Fuzz(func(t *testing.T, text string, n int64, x float64, number string, data []byte) {
		addr, _ := netip.AddrFromSlice(data)
		in := inner{amount{big.NewInt(n), len(text)}, json.Number(number)}
		v := everything{
			meta{text, deeper{len(data)}}, in, text, new(big.Int).Mul(big.NewInt(n), big.NewInt(n)), x, n, data, addr,
			map[string]*amount{text: &in.Amount, "nil": nil}, []inner{in, {Number: nil}},
		}
		want, err := json.Marshal(v)
		if err != nil {
			return // JSON cannot encode the value either
		}
		doc, err := EncodeDocument(v)
		if err != nil {
			require.ErrorAs(t, err, new(*EncodeError))
			return
		}
		back := everything{inner: inner{Number: new(json.Number)}}
		require.NoError(t, DecodeDocument(doc, &back))
		back.List[0].Number = in.Number
		got, err := json.Marshal(back)
		require.NoError(t, err)
		if same := sameJSON(t, want, got); !same {
			t.Fatalf("%s became %s", want, got)
		}
	})
}

// sameJSON reports whether two JSON texts are equal, comparing numbers by value.
func sameJSON(t *testing.T, a, b []byte) bool {
	var x, y any
	for text, into := range map[*[]byte]*any{&a: &x, &b: &y} {
		dec := json.NewDecoder(bytes.NewReader(*text))
		dec.UseNumber()
		require.NoError(t, dec.Decode(into))
	}
	return equalJSON(x, y)
}

func equalJSON(x, y any) bool {
	switch x := x.(type) {
	case json.Number:
		y, ok := y.(json.Number)
		return ok && (x == y || equalNumbers(x.String(), y.String()))
	case map[string]any:
		y, ok := y.(map[string]any)
		if !ok || len(x) != len(y) {
			return false
		}
		for key := range x {
			if !equalJSON(x[key], y[key]) {
				return false
			}
		}
		return true
	case []any:
		y, ok := y.([]any)
		if !ok || len(x) != len(y) {
			return false
		}
		for i := range x {
			if !equalJSON(x[i], y[i]) {
				return false
			}
		}
		return true
	}
	return x == y
}
