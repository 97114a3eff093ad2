package codec

import (
	"encoding/json"
	"errors"
	"fmt"
	"math/big"
	"net/netip"
	"reflect"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

type (
	polygon interface{ Area() int }
	square  struct{ Side int }

	writesJSON struct{ Cents int } // marshals to a string, which cannot be decoded into a struct
	secret     string              // marshals to "***", which decodes as a string
	textOnly   int                 // marshals as a number, but unmarshals only text
	writesText int
	bothText   struct{ A, B int }
	byPointer  struct{ A int } // its marshaling methods have pointer receivers
	ownJSON    struct{ Shape polygon }
	key        struct{ A int }
	inner      struct{ N int }
	level      int
	list       struct {
		Next *list
		Of   polygon `json:",omitempty"`
	}
	hiding struct {
		hidden
		Of string
	}
	hidden struct {
		Of polygon
	}
	circular struct {
		N      int
		Parent *circular `json:"-"`
		Of     polygon
	}
)

func (s square) Area() int                          { return s.Side * s.Side }
func (w writesJSON) MarshalJSON() ([]byte, error)   { return fmt.Appendf(nil, `"%d.00"`, w.Cents), nil }
func (secret) MarshalJSON() ([]byte, error)         { return []byte(`"***"`), nil }
func (t *textOnly) UnmarshalText(b []byte) error    { *t = textOnly(len(b)); return nil }
func (writesText) MarshalText() ([]byte, error)     { return []byte("red"), nil }
func (bothText) MarshalText() ([]byte, error)       { return []byte("x"), nil }
func (*bothText) UnmarshalText([]byte) error        { return nil }
func (*byPointer) MarshalText() ([]byte, error)     { return []byte("x"), nil }
func (*byPointer) UnmarshalText([]byte) error       { return nil }
func (o *ownJSON) UnmarshalJSON([]byte) error       { o.Shape = square{}; return nil }
func (key) MarshalText() ([]byte, error)            { return []byte("k"), nil }
func (level) MarshalText() ([]byte, error)          { return []byte("high"), nil }
func (l *level) UnmarshalText(b []byte) (err error) { *l = level(len(b)); return nil }

func newCircular() circular {
	var c circular
	c.Parent = &c
	return c
}

// Each case first confirms that encoding/json really fails to decode the value.
func TestMayFailToDecodeDetectsUndecodableValues(t *testing.T) {
	t.Parallel()
	cases := []any{
		struct{ S polygon }{square{2}}, struct{ Err error }{errors.New("x")}, struct {
			M map[string][]*struct{ S polygon }
		}{map[string][]*struct{ S polygon }{"a": {{square{1}}}}},
		struct{ M map[int]polygon }{map[int]polygon{1: square{}}}, struct{ A [2]polygon }{[2]polygon{nil, square{}}}, list{Next: &list{Next: &list{Of: square{}}}},
		struct{ M writesJSON }{}, struct{ M *writesJSON }{&writesJSON{}}, struct{ T textOnly }{}, struct{ T []writesText }{[]writesText{1}},
		struct{ M map[string]byPointer }{map[string]byPointer{"a": {}}},
		struct{ M map[key]int }{map[key]int{{}: 1}}, struct{ M map[writesText]int }{map[writesText]int{1: 1}},
		struct{ *inner }{&inner{1}},
	}
	if !UsesJSONv2 { // Go 1.27 decodes an empty map with any type of key, and ignores the option "string" here
		cases = append(cases, struct{ M map[key]int }{map[key]int{}}, struct {
			L level `json:"l,string"`
		}{1})
	}
	for _, c := range cases {
		v := addressableCopy(c)
		require.False(t, roundTrips(t, v), "bad test case: %T round-trips", c)
		require.True(t, MayFailToDecode(v), "%T", c)
	}
}

func TestMayFailToDecodeAcceptsDecodableValues(t *testing.T) {
	t.Parallel()
	now := time.Now()
	for _, c := range []any{
		struct{ S polygon }{}, struct{ Err error }{}, struct {
			M map[string][]*struct{ S polygon }
		}{map[string][]*struct{ S polygon }{"a": {{}, nil}}}, list{Next: &list{}},
		struct{ A any }{square{1}}, struct{ A any }{map[key]polygon{{}: square{}}}, struct{ A []any }{[]any{errors.New("x")}},
		struct{ O ownJSON }{ownJSON{square{1}}}, struct{ O map[string]*ownJSON }{map[string]*ownJSON{"a": {square{1}}}},
		struct{ M *writesJSON }{}, struct{ S secret }{"x"}, struct{ S map[string]secret }{map[string]secret{"a": "x"}},
		struct{ B bothText }{}, struct{ B map[string]bothText }{map[string]bothText{"a": {}}}, struct{ B byPointer }{}, struct{ B []byPointer }{[]byPointer{{}}},
		struct{ M map[key]int }{}, struct{ M map[bothText]int }{map[bothText]int{{}: 1}}, struct{ M map[level]int }{map[level]int{1: 1}}, struct{ *inner }{}, struct{ inner }{inner{1}},
		struct {
			S polygon `json:"-"`
			s polygon
		}{square{1}, square{1}},
		struct {
			N int      `json:",string"`
			B *big.Int `json:",string"` //nolint:staticcheck // users do that, and encoding/json ignores the option
			L *level   `json:",string"`
		}{B: big.NewInt(5)},
		struct {
			T  time.Time
			P  *time.Time
			D  time.Duration
			R  json.RawMessage
			N  json.Number
			IP netip.Addr
			M  map[netip.Addr]time.Time
			B  []byte
		}{T: now, P: &now, R: []byte("1"), N: "5", M: map[netip.Addr]time.Time{netip.IPv6Loopback(): now}},
		newCircular(),
	} {
		v := addressableCopy(c)
		require.True(t, roundTrips(t, v), "bad test case: %T does not round-trip", c)
		require.False(t, MayFailToDecode(v), "%T", c)
	}
}

// MayFailToDecode also reports an undecodable field that another field hides from JSON.
func TestShadowedFieldIsFalsePositive(t *testing.T) {
	t.Parallel()
	v := addressableCopy(hiding{hidden: hidden{square{1}}})
	require.True(t, roundTrips(t, v))
	require.True(t, MayFailToDecode(v))
}

func TestMayFailToDecodeSkipsSafeTypes(t *testing.T) {
	v := addressableCopy(struct {
		T     time.Time
		Items []struct{ N int }
		M     map[string]any
	}{Items: make([]struct{ N int }, 1000)})
	require.Zero(t, testing.AllocsPerRun(100, func() { MayFailToDecode(v) }))
	require.False(t, typeMayFailToDecode(v.Type()))
}

func addressableCopy(value any) reflect.Value {
	v := reflect.New(reflect.TypeOf(value)).Elem()
	v.Set(reflect.ValueOf(value))
	return v
}

func roundTrips(t *testing.T, v reflect.Value) bool {
	t.Helper()
	text, err := json.Marshal(v.Addr().Interface())
	require.NoError(t, err)
	return json.Unmarshal(text, reflect.New(v.Type()).Interface()) == nil
}
