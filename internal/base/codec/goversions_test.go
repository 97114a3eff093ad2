package codec_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/codec"
)

type (
	Point       struct{ X int }
	currency    string              // writes upper case, and reads any case
	plainKey    string              // has only MarshalText, which changes nothing
	day         struct{ time.Time } // overrides MarshalText, but inherits AppendText
	selfEncoded struct {            // its tag is not for encoding/json
		N int `json:"n,format:hex"`
	}
)

func (c currency) MarshalText() ([]byte, error) { return []byte(strings.ToUpper(string(c))), nil }
func (c *currency) UnmarshalText(text []byte) error {
	*c = currency(bytes.ToLower(text))
	return nil
}
func (k plainKey) MarshalText() ([]byte, error)     { return []byte(k), nil }
func (d day) MarshalText() ([]byte, error)          { return []byte(d.Format(time.DateOnly)), nil }
func (s selfEncoded) MarshalJSON() ([]byte, error)  { return json.Marshal(s.N) }
func (s *selfEncoded) UnmarshalJSON(b []byte) error { return json.Unmarshal(b, &s.N) }

// Go 1.26 ignores the tags that are not plain names.
type (
	price struct {
		Price int `json:"€"`
	}
	Total struct {
		Sum int `json:"∑"`
	}
	invoice struct {
		*Total
		Parts []invoice `json:"…"`
		Tax   price     `json:"tax"`
	}
	shadowing struct {
		Total
		Sum int `json:"∑"`
	}
	Address struct {
		City string `json:"नाम"`
		Zip  int
	}
	parcel struct {
		Address `json:"पता"`
		Weight  int
		At      Point `json:",embed"`
	}
	validated struct { // has only UnmarshalJSON, which rejects any other form than the current one
		ID    int
		Total price
		Tip   int `json:"€"`
	}
	ownNames price // writes and reads the Go name in every version
)

func (v *validated) UnmarshalJSON(b []byte) error {
	type plain validated
	decoder := json.NewDecoder(bytes.NewReader(b))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode((*plain)(v)); err != nil || v.ID == 0 {
		return cmp.Or(err, errors.New("no ID"))
	}
	return nil
}

func (o ownNames) MarshalJSON() ([]byte, error) { return json.Marshal(struct{ Price int }(o)) }
func (o *ownNames) UnmarshalJSON(b []byte) error {
	return json.Unmarshal(b, (*struct{ Price int })(o))
}

// storedJSON is a value with the JSON that each version of Go writes for it. go127 is empty if it equals go126.
type storedJSON struct {
	value        any
	go126, go127 string
}

// requireEncodes checks that the encoder writes the recorded JSON of Go 1.27.
func (s storedJSON) requireEncodes(t *testing.T) {
	t.Helper()
	text, err := codec.EncodeJSON(s.value, nil)
	require.NoError(t, err, "%T", s.value)
	require.Equal(t, cmp.Or(s.go127, s.go126), string(text), "%T", s.value)
}

// withTag returns a struct whose only field, F, has the given JSON tag and value.
func withTag(tag string, value any) any {
	field := reflect.StructField{Name: "F", Type: reflect.TypeOf(value), Tag: reflect.StructTag(fmt.Sprintf("json:%q", tag))}
	v := reflect.New(reflect.StructOf([]reflect.StructField{field})).Elem()
	v.Field(0).Set(reflect.ValueOf(value))
	return v.Interface()
}

func newOfSameType(v any) any { return reflect.New(reflect.TypeOf(v)).Interface() }

var (
	noon     = time.Date(2026, 1, 2, 12, 0, 0, 5, time.UTC)
	loopback = netip.IPv6Loopback()
)

func TestJSONOfEveryGoVersionIsRead(t *testing.T) {
	t.Parallel()
	for _, s := range []storedJSON{
		{"<é\x00\b\uFFFD\u2028", `"<é\u0000\b` + "\uFFFD" + `\u2028"`, `"<é\u0000\b` + "\uFFFD\u2028" + `"`},
		{value: []float64{0.1, 1e20, 1e21, 1e-7, 5e-324}, go126: `[0.1,100000000000000000000,1e+21,1e-7,5e-324]`},
		{value: []any{1.0, int64(math.MinInt64), uint64(math.MaxUint64), nil}, go126: `[1,-9223372036854775808,18446744073709551615,null]`},
		{value: []json.Number{"1.0", "1E2"}, go126: `[1.0,1E2]`},
		{value: json.RawMessage(`{"a":"\u0041<","a":1.0}`), go126: `{"a":"\u0041<","a":1.0}`},
		{value: [][]byte{nil, {}, {255}}, go126: `[null,"","/w=="]`},
		{value: [2]byte{1, 2}, go126: `[1,2]`},
		{value: []map[int]bool{nil, {9: true, 10: false}}, go126: `[null,{"10":false,"9":true}]`},
		{value: map[time.Time]time.Duration{noon: time.Second}, go126: `{"2026-01-02T12:00:00.000000005Z":1000000000}`},
		{value: map[netip.Addr]*big.Int{loopback: big.NewInt(5)}, go126: `{"::1":5}`},
		{value: currency("usd"), go126: `"USD"`},
		{value: map[plainKey]int{"a": 1}, go126: `{"a":1}`},
		{value: day{noon}, go126: `"2026-01-02T12:00:00.000000005Z"`},
		{value: struct{ netip.Addr }{loopback}, go126: `"::1"`},
		{value: selfEncoded{1}, go126: `1`},
		{value: struct{ Point }{Point{1}}, go126: `{"X":1}`},
		{value: struct {
			Point `json:",embed"`
		}{Point{1}}, go126: `{"X":1}`},
		{value: withTag(",inline", Point{1}), go126: `{"F":{"X":1}}`},
		{value: withTag(",unknown", map[string]int{"a": 1}), go126: `{"F":{"a":1}}`},
		{value: withTag("embed,case:strict", 1), go126: `{"embed":1}`},
		{value: withTag("$名前 é-1", 1), go126: `{"$名前 é-1":1}`},
		{value: withTag("-,", 1), go126: `{"-":1}`},
		{value: withTag(",omitempty", Point{}), go126: `{"F":{"X":0}}`},
		{value: withTag(",omitzero", time.Time{}), go126: `{}`},
		{value: withTag(",string", int64(math.MaxInt64)), go126: `{"F":"9223372036854775807"}`},
		{value: withTag(",string,omitempty", "a"), go126: `{"F":"\"a\""}`},
		{value: withTag(",string", json.Number("1")), go126: `{"F":"1"}`},
		{value: withTag(",string", []int{1}), go126: `{"F":[1]}`},
		{withTag("€", 1), `{"F":1}`, `{"€":1}`},
		{withTag("नाम,string", 1), `{"F":"1"}`, `{"नाम":"1"}`},
		{withTag("it's", 1), `{"F":1}`, `{"it":1}`},
		{value: withTag("'quoted'", 1), go126: `{"F":1}`},
		{value: withTag("€'", 1), go126: `{"F":1}`},
		{withTag("£", []any{int64(math.MaxInt64)}), `{"F":[9223372036854775807]}`, `{"£":[9223372036854775807]}`},
		{map[string][]*price{"Price": {nil, {1}}}, `{"Price":[null,{"Price":1}]}`, `{"Price":[null,{"€":1}]}`},
		{
			invoice{&Total{1}, []invoice{{Total: &Total{2}}}, price{3}},
			`{"Sum":1,"Parts":[{"Sum":2,"Parts":null,"tax":{"Price":0}}],"tax":{"Price":3}}`,
			`{"∑":1,"…":[{"∑":2,"…":null,"tax":{"€":0}}],"tax":{"€":3}}`,
		},
		{withTag(",embed", Point{1}), `{"F":{"X":1}}`, `{"X":1}`},
		{withTag(",embed", &shadowing{Sum: 1}), `{"F":{"Sum":1}}`, `{"∑":1}`},
		{
			parcel{Address{"Pune", 4}, 2, Point{3}},
			`{"City":"Pune","Zip":4,"Weight":2,"At":{"X":3}}`, `{"पता":{"नाम":"Pune","Zip":4},"Weight":2,"X":3}`,
		},
		{withTag("£", struct {
			price
			PRICE string
		}{price{1}, "a"}), `{"F":{"Price":1,"PRICE":"a"}}`, `{"£":{"€":1,"PRICE":"a"}}`},
		{shadowing{Sum: 1}, `{"Sum":1}`, `{"∑":1}`},
		{[]validated{{1, price{2}, 3}}, `[{"ID":1,"Total":{"Price":2},"Tip":3}]`, `[{"ID":1,"Total":{"€":2},"€":3}]`},
		{value: ownNames{1}, go126: `{"Price":1}`},
	} {
		s.requireEncodes(t)
		for _, text := range []string{s.go126, cmp.Or(s.go127, s.go126)} {
			decoded := newOfSameType(s.value)
			require.NoError(t, codec.DecodeJSON([]byte(text), decoded), text)
			require.Equal(t, s.value, reflect.ValueOf(decoded).Elem().Interface(), text)
		}
	}
}

func TestConversionChangesNothingElse(t *testing.T) {
	t.Parallel()
	names := strings.NewReplacer("OWN", "€", "OTHER", "Price")
	for text, want := range map[string]string{
		"{\"a\":1e999 ,\n\"OTHER\" : 1}":     `{"a":1e999,"OWN":1}`,
		`{"TAX":{"OTHER":1},"":{"OTHER":1}}`: `{"TAX":{"OWN":1},"":{"OTHER":1}}`,
		`{"OTHER":1,"OWN":2}`:                "",
		`{"a":{"OTHER":1},"b":"OTHER"}`:      "",
		`{"tax":[{"OTHER":1}],"OWN":{}}`:     "",
		`{"OTHER":1`:                         "",
		`"OTHER"`:                            "",
	} {
		got := codec.ToCurrentForm([]byte(names.Replace(text)), reflect.TypeFor[*struct {
			price
			Tax price `json:"tax"`
		}]())
		require.Equal(t, names.Replace(cmp.Or(want, text)), string(got))
	}
}

func TestNestedFieldDoesNotOverwriteTheFieldThatHidesIt(t *testing.T) {
	t.Parallel()
	var decoded struct {
		X, Zip  int
		Address `json:"पता"`
		At      Point `json:",embed"`
	}
	require.NoError(t, codec.DecodeJSON([]byte(`{"X":1,"Zip":2,"At":{"X":3},"पता":{"Zip":4}}`), &decoded))
	require.Equal(t, [2]int{1, 2}, [2]int{decoded.X, decoded.Zip})
}

// During a deploy, a process moves only the fields that its type has, so an object can mix both forms.
func TestEachNestedFieldIsReadFromEitherForm(t *testing.T) {
	t.Parallel()
	type older struct {
		At Point `json:",embed"`
	}
	for _, text := range []string{`{"At":{"X":1},"Y":2}`, `{"X":1,"At":{"Y":2}}`, `{"X":1,"Y":2}`, `{"At":{"X":1,"Y":2}}`} {
		for _, text := range [][]byte{[]byte(text), codec.ToCurrentForm([]byte(text), reflect.TypeFor[older]())} {
			var newer struct {
				At struct{ X, Y int } `json:",embed"`
			}
			require.NoError(t, codec.DecodeJSON(text, &newer))
			require.Equal(t, [2]int{1, 2}, [2]int{newer.At.X, newer.At.Y}, "%s", text)
		}
	}
}

func TestMemberThatCannotMoveIsKept(t *testing.T) {
	t.Parallel()
	type order struct {
		price
		X        int
		From, To Total `json:",embed"`
		At       Point `json:",embed"`
		Own      ownNames
	}
	for _, text := range []string{
		`{"Own":{"Price":0}}`, `{"At":{"X":7}}`, `{"At":"text"}`, `{"From":{"unknown":1}}`, `{"∑":1}`, `{"Price":"an earlier type"}`,
	} {
		require.Equal(t, text, string(codec.ToCurrentForm([]byte(text), reflect.TypeFor[order]())))
	}
}

func TestNameOfAnotherFieldIsNotRenamed(t *testing.T) {
	t.Parallel()
	var decoded struct {
		Price int `json:"€,omitempty"`
		Cost  int `json:"Price"`
	}
	require.NoError(t, codec.DecodeJSON([]byte(`{"Price":5}`), &decoded))
	require.Equal(t, [2]int{0, 5}, [2]int{decoded.Price, decoded.Cost})
}

func TestQuotedFieldIgnoresTheValueOfAnEarlierType(t *testing.T) {
	t.Parallel()
	text := `{"F":true}`
	require.NoError(t, codec.DecodeJSON([]byte(text), newOfSameType(withTag("€,string", 0))))
}
