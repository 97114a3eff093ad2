package codec_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/codec"
)

type (
	Point    struct{ X int }
	currency string              // writes upper case, and reads any case
	redacted string              // has only MarshalText
	plainKey string              // has only MarshalText, which changes nothing
	trimmed  string              // has only UnmarshalText
	day      struct{ time.Time } // overrides MarshalText, but inherits AppendText
	endpoint struct {            // likewise
		netip.Addr
		Port int
	}
	appended    struct{ N int }
	parsed      struct{ N int } // has only UnmarshalText
	selfEncoded struct {        // its tag is not for encoding/json
		N int `json:"n,format:hex"`
	}
	escapesInvalid struct{ text string } // writes invalid UTF-8 as Go 1.26 does
)

func (c currency) MarshalText() ([]byte, error) { return []byte(strings.ToUpper(string(c))), nil }
func (c *currency) UnmarshalText(text []byte) error {
	*c = currency(bytes.ToLower(text))
	return nil
}
func (redacted) MarshalText() ([]byte, error)   { return []byte("***"), nil }
func (k plainKey) MarshalText() ([]byte, error) { return []byte(k), nil }
func (s *trimmed) UnmarshalText(text []byte) error {
	*s = trimmed(bytes.TrimSpace(text))
	return nil
}
func (*parsed) UnmarshalText([]byte) error { return nil }
func (d day) MarshalText() ([]byte, error) { return []byte(d.Format(time.DateOnly)), nil }
func (e endpoint) MarshalText() ([]byte, error) {
	return fmt.Appendf(nil, "%s:%d", e.Addr, e.Port), nil
}
func (appended) AppendText(b []byte) ([]byte, error) { return append(b, "text"...), nil }
func (s selfEncoded) MarshalJSON() ([]byte, error)   { return json.Marshal(s.N) }
func (s *selfEncoded) UnmarshalJSON(b []byte) error  { return json.Unmarshal(b, &s.N) }
func (e escapesInvalid) MarshalJSON() ([]byte, error) {
	return []byte(`"` + strings.ToValidUTF8(e.text, `\ufffd`) + `"`), nil
}

// storedJSON is a value with the JSON that each version of Go writes for it. go127 is empty if it equals go126.
type storedJSON struct {
	value        any
	go126, go127 string
}

// requireEncodes checks that this version of Go writes the recorded JSON, and returns it.
func (s storedJSON) requireEncodes(t *testing.T) []byte {
	t.Helper()
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	require.NoError(t, encoder.Encode(s.value))
	require.Equal(t, ifJSONv2(cmp.Or(s.go127, s.go126), s.go126)+"\n", text.String(), "%T", s.value)
	return bytes.TrimSpace(text.Bytes())
}

func ifJSONv2(then, otherwise string) string {
	if codec.UsesJSONv2 {
		return then
	}
	return otherwise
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

func TestEveryGoVersionReadsTheJSONOfTheOthers(t *testing.T) {
	t.Parallel()
	for _, s := range []storedJSON{
		{value: "<é\x00\b\uFFFD\u2028", go126: `"<é\u0000\b` + "\uFFFD" + `\u2028"`},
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
		{value: struct {
			ID   string `json:",string"`
			Text string
		}{"a", `"null"`}, go126: `{"ID":"\"a\"","Text":"\"null\""}`},
		{value: withTag(",string", json.Number("1")), go126: `{"F":"1"}`},
		{value: withTag(",string", []int{1}), go126: `{"F":[1]}`},
	} {
		require.Empty(t, codec.JSONTextProblem(s.requireEncodes(t), s.value), s.go126)
		for _, text := range []string{s.go126, cmp.Or(s.go127, s.go126)} {
			decoded := newOfSameType(s.value)
			require.NoError(t, codec.CheckDecodesAlike([]byte(text), decoded), text)
			require.NoError(t, codec.UnmarshalJSON([]byte(text), decoded), text)
			require.Equal(t, s.value, reflect.ValueOf(decoded).Elem().Interface(), text)
		}
	}
}

func TestTypesThatChangedMeaningAreRejectedFromGo127(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		storedJSON
		reason string
	}{
		{storedJSON{withTag("€", 1), `{"F":1}`, `{"€":1}`}, "`json:\"€\"` on struct"},
		{storedJSON{withTag("नाम", 1), `{"F":1}`, `{"नाम":1}`}, "has the tag"},
		{storedJSON{withTag("it's", 1), `{"F":1}`, `{"it":1}`}, "has the tag"},
		{storedJSON{withTag(",embed", Point{1}), `{"F":{"X":1}}`, `{"X":1}`}, "has the tag"},
		{storedJSON{withTag(",embed", map[string]int{"a": 1}), `{"F":{"a":1}}`, `{"a":1}`}, "has the tag"},
		{storedJSON{withTag(",string omitempty", "a"), `{"F":"a"}`, `{"F":"\"a\""}`}, "has the tag"},
		{storedJSON{withTag(",string", trimmed("a")), `{"F":"\"a\""}`, ""}, "has the tag"},
		{storedJSON{struct {
			parsed `json:"p"`
		}{parsed{1}}, `{"p":{"N":1}}`, `{}`}, "has the tag"},
		{storedJSON{appended{1}, `{"N":1}`, `"text"`}, "AppendText of codec_test.appended"},
		{storedJSON{endpoint{loopback, 80}, `"::1:80"`, `"::1"`}, "AppendText of netip.Addr without a matching MarshalText"},
		{storedJSON{struct{ *endpoint }{&endpoint{loopback, 80}}, `"::1:80"`, `"::1"`}, "AppendText of netip.Addr"},
		{storedJSON{map[day]int{{noon}: 1}, `{"2026-01-02":1}`, `{"2026-01-02T12:00:00.000000005Z":1}`}, "AppendText of time.Time"},
		{storedJSON{struct{ json.Number }{"1"}, `{"Number":1}`, `1`}, "MarshalJSONTo of json.Number"},
	} {
		text := c.requireEncodes(t)
		nested := withTag("", map[string][]any{"a": {nil, c.value}})
		for _, reason := range []string{codec.JSONTextProblem(text, c.value), codec.JSONTextProblem(text, nested)} {
			require.Equal(t, codec.UsesJSONv2, reason != "", "%s: %s", text, reason)
			require.Contains(t, reason, ifJSONv2(c.reason, ""))
		}
		if codec.UsesJSONv2 {
			require.ErrorContains(t, codec.DecodeJSON([]byte(c.go126), newOfSameType(c.value)), c.reason)
		}
	}
}

func TestFormatOptionIsRejectedFromGo127(t *testing.T) {
	t.Parallel()
	err := codec.DecodeJSON([]byte(`{"F":1}`), newOfSameType(withTag(",format:units", time.Second)))
	require.Contains(t, fmt.Sprint(err), ifJSONv2("has the tag", "<nil>"))
}

// Only the first releases of Go 1.27 call MarshalText for a string key.
func TestMapKeyIsRejectedOnlyIfMarshalTextLosesIt(t *testing.T) {
	t.Parallel()
	value := map[redacted]int{"a": 1}
	text, err := json.Marshal(value)
	require.NoError(t, err)
	require.Equal(t, string(text) != `{"a":1}`, codec.JSONTextProblem(text, value) != "", "%s", text)
	var decoded map[redacted]int
	require.NoError(t, codec.DecodeJSON([]byte(`{"a":1}`), &decoded))
	require.Equal(t, value, decoded)
	require.Empty(t, jsonProblem(t, map[currency]int{"Eur": 1}), "every version reads the key as eur")
}

// Only the first releases of Go 1.27 read this text as an empty string.
func TestQuotedNullIsRejectedOnlyIfItWouldBeLost(t *testing.T) {
	t.Parallel()
	value, text := withTag(",string", "null"), []byte(`{"F":"\"null\""}`)
	decoded := newOfSameType(value)
	require.NoError(t, json.Unmarshal(text, decoded))
	isLost := reflect.ValueOf(decoded).Elem().Interface() != value
	require.Equal(t, isLost, codec.JSONTextProblem(text, value) != "")
	require.Equal(t, isLost, codec.DecodeJSON(text, decoded) != nil)
}

func TestInvalidUTF8IsFoundBehindAnEscapeInEveryGoVersion(t *testing.T) {
	t.Parallel()
	require.Equal(t, "contains text that is not UTF-8", jsonProblem(t, escapesInvalid{invalidUTF8}))
}
