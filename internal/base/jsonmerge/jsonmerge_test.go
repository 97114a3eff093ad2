package jsonmerge

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// typeOf returns the Type that a store would pass to Merge for T.
func typeOf[T any](customJSON bool) Type {
	return Type{Struct: reflect.TypeFor[T](), Codec: codec{}, CustomJSON: customJSON, ScalarKeys: scalarKeys}
}

var scalarKeys = []string{"id", "version"}

type codec struct{}

func (codec) Marshal(v any) ([]byte, error)      { return json.Marshal(v) }
func (codec) Unmarshal(data []byte, v any) error { return json.Unmarshal(data, v) }

// recordingCodec records every text that it decodes.
type recordingCodec struct {
	codec
	decoded []string
}

func (r *recordingCodec) Unmarshal(data []byte, v any) error {
	r.decoded = append(r.decoded, string(data))
	return json.Unmarshal(data, v)
}

// reencode decodes text and encodes the result.
func (typ Type) reencode(text []byte) ([]byte, bool) {
	r, ok := typ.roundTrip(text)
	return r.reencodedText, ok
}

// mergeChange decodes text into a T, applies change, and returns the new encoding merged with text.
func mergeChange[T any](t *testing.T, text string, change func(*T)) string {
	t.Helper()
	var v T
	require.NoError(t, json.Unmarshal([]byte(text), &v))
	change(&v)
	data, err := json.Marshal(v)
	require.NoError(t, err)
	_, whole := any(&v).(json.Unmarshaler)
	merged := Merge([]byte(text), data, typeOf[T](whole))
	require.True(t, json.Valid(merged), "%s", merged)
	return string(merged)
}

type address struct {
	City string `json:"city,omitempty"`
}

type task struct {
	ID       string          `json:"id"`
	Version  int             `json:"version"`
	Total    int             `json:"total,omitempty"`
	Weight   float64         `json:"weight,omitempty"`
	Note     string          `json:"note,omitempty"`
	Deadline *string         `json:"deadline,omitempty"`
	State    state           `json:"state,omitempty"`
	Addr     address         `json:"addr,omitzero"`
	To       *address        `json:"to,omitempty"`
	Bag      map[string]any  `json:"bag,omitempty"`
	Raw      json.RawMessage `json:"raw,omitempty"`
	Steps    []step          `json:"steps,omitempty"`
	Pair     *[2]step        `json:"pair,omitempty"`
	Amount   amount          `json:"amount,omitzero"`
}

type step struct {
	N int `json:"n"`
}

// state is an enum in an older release, which decodes unknown values as "UNKNOWN".
type state string

func (s *state) UnmarshalText(text []byte) error {
	if *s = state(text); *s != "OPEN" && *s != "DONE" {
		*s = "UNKNOWN"
	}
	return nil
}

// amount also decodes the former member name "pennies", which takes precedence over "cents".
type amount struct{ Cents int }

func (a amount) MarshalJSON() ([]byte, error) { return json.Marshal(map[string]int{"cents": a.Cents}) }

func (a *amount) UnmarshalJSON(text []byte) error {
	var read struct{ Cents, Pennies int }
	err := json.Unmarshal(text, &read)
	a.Cents = read.Cents
	if read.Pennies != 0 {
		a.Cents = read.Pennies
	}
	return err
}

func TestMerge(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		text   string
		change func(*task)
		want   string
	}{
		"nothing to keep": {`{"id":"a","version":1,"total":5}`, func(v *task) { v.Total = 6 }, `{"id":"a","version":1,"total":6}`},
		"unknown member":  {`{"new":{"x":[1.0]},"id":"a","version":1}`, func(v *task) { v.Version = 2 }, `{"id":"a","version":2,"new":{"x":[1.0]}}`},
		"unknown member in a changed object": {`{"id":"a","version":1,"to":{"city":"Rome","zip":9}}`, func(v *task) { v.To.City = "Bari" },
			`{"id":"a","version":1,"to":{"city":"Bari","zip":9}}`},
		"object with only unknown members": {`{"id":"a","version":1,"addr":{"zip":9}}`, func(v *task) { v.Addr.City = "Bari" },
			`{"id":"a","version":1,"addr":{"city":"Bari","zip":9}}`},
		"nil pointer drops its unknown members": {`{"id":"a","version":1,"to":{"city":"Rome","zip":9}}`, func(v *task) { v.To = nil }, `{"id":"a","version":1}`},
		"a member that the text lacks is added": {`{"id":"a"}`, func(v *task) { v.Note = "n" }, `{"id":"a","version":0,"note":"n"}`},
		"a big number in a map": {`{"id":"a","version":1,"bag":{"n":616581622363398142,"f":1.0,"gone":1}}`, func(v *task) { v.Bag["x"] = 1; delete(v.Bag, "gone") },
			`{"id":"a","version":1,"bag":{"f":1.0,"n":616581622363398142,"x":1}}`},
		"spelling": {`{"id": "a", "version": 1, "w\u0065ight": 1.50, "note": "stra\u00dfe", "deadline": null, "total": 0}`, func(v *task) { v.Version = 2 },
			`{"id":"a","version":2,"w\u0065ight":1.50,"note":"stra\u00dfe","deadline":null,"total":0}`},
		"unknown enum value kept":          {`{"id":"a","version":1,"state":"PAUSED"}`, func(v *task) { v.Total = 1 }, `{"id":"a","version":1,"total":1,"state":"PAUSED"}`},
		"unknown enum value overwritten":   {`{"id":"a","version":1,"state":"PAUSED"}`, func(v *task) { v.State = "DONE" }, `{"id":"a","version":1,"state":"DONE"}`},
		"name in another case":             {`{"id":"a","version":1,"Total":1}`, func(v *task) { v.Total = 2 }, `{"id":"a","version":1,"Total":2}`},
		"name in another case, cleared":    {`{"id":"a","version":1,"Total":1,"x":1}`, func(v *task) { v.Total = 0 }, `{"id":"a","version":1,"x":1}`},
		"duplicate name, cleared":          {`{"id":"a","version":1,"note":"a","note":"b","x":1}`, func(v *task) { v.Note = "" }, `{"id":"a","version":1,"x":1}`},
		"two names read as one":            {`{"id":"a","version":1,"note":"a","Note":"b","x":1}`, func(v *task) { v.Note = "c" }, `{"id":"a","version":1,"note":"c","x":1}`},
		"a raw value in another order":     {`{"id":"a","version":1,"x":1,"raw":{"a":1,"b":2.0}}`, func(v *task) { v.Raw = []byte(`{"b":2.0,"a":3}`) }, `{"id":"a","version":1,"raw":{"b":2.0,"a":3},"x":1}`},
		"unchanged array":                  {`{"id":"a","version":1,"steps":[{"n":1,"x":1},{"n":2}]}`, func(v *task) { v.Total = 1 }, `{"id":"a","version":1,"total":1,"steps":[{"n":1,"x":1},{"n":2}]}`},
		"the spaces in an array":           {`{"id":"a","version":1,"x":1,"steps":[ {"n":1}]}`, func(v *task) { v.Total = 1 }, `{"id":"a","version":1,"total":1,"steps":[ {"n":1}],"x":1}`},
		"changed array":                    {`{"id":"a","version":1,"steps":[{"n":1,"x":1},{"n":2}]}`, func(v *task) { v.Steps[1].N = 3 }, `{"id":"a","version":1,"steps":[{"n":1,"x":1},{"n":3}]}`},
		"an array of a fixed length":       {`{"id":"a","version":1,"pair":[{"n":1},{"n":2,"x":1}]}`, func(v *task) { v.Total = 1 }, `{"id":"a","version":1,"total":1,"pair":[{"n":1},{"n":2,"x":1}]}`},
		"decoder that reads a former name": {`{"id":"a","version":1,"x":1,"amount":{"pennies":5}}`, func(v *task) { v.Amount.Cents = 6 }, `{"id":"a","version":1,"amount":{"cents":6},"x":1}`},
		"stored text is not an object":     {`null`, func(v *task) { v.ID = "a" }, `{"id":"a","version":0}`},
		"text that is not UTF-8":           {"{\"id\":\"a\",\"version\":1,\"x\":\"\xff\"}", func(v *task) {}, `{"id":"a","version":1}`},
	} {
		assert.Equal(t, c.want, mergeChange(t, c.text, c.change), name)
	}
}

// versionedTotal needs its "schema" member to decode "total", whose unit depends on the schema.
type versionedTotal struct{ Total int }

func (v versionedTotal) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]int{"schema": 2, "total": v.Total})
}

func (v *versionedTotal) UnmarshalJSON(text []byte) error {
	var read map[string]json.Number
	if err := json.Unmarshal(text, &read); err != nil {
		return err
	}
	n, _ := read["total"].Int64()
	v.Total = map[json.Number]int{"1": 100, "2": 1}[read["schema"]] * int(n)
	return nil
}

func TestCustomDecoderReceivesWholeText(t *testing.T) {
	t.Parallel()
	for total, want := range map[int]string{0: `{"schema":2,"total":0,"x":1}`, 5: `{"schema":2,"total":5,"x":1}`} {
		require.Equal(t, want, mergeChange(t, `{"schema":2,"total":5,"x":1}`, func(v *versionedTotal) { v.Total = total }))
	}
	require.Equal(t, `{"schema":2,"total":500,"x":1}`, mergeChange(t, `{"schema":1,"total":5,"x":1}`, func(*versionedTotal) {}))
}

func TestFastPathDecodesOnlyChangedParts(t *testing.T) {
	t.Parallel()
	long := `"steps":[` + strings.Repeat(`{"n":1},`, 100) + `{"n":2}]`
	for name, c := range map[string]struct {
		text, new string
		want      []string
	}{
		"scalar keys changed": {`{"id":"a","version":1,` + long + `}`, `{"id":"b","version":2,` + long + `}`, nil},
		"a member added":      {`{"id":"a",` + long + `}`, `{"id":"a","total":5,` + long + `}`, nil},
		"a member changed":    {`{"total":5,` + long + `}`, `{"total":6,` + long + `}`, []string{`{"total":5}`}},
		"an item added":       {`{"total":5,` + long + `}`, `{"total":5,` + strings.Replace(long, "[", `[{"n":7},`, 1) + `}`, nil},
		"an item changed":     {`{"total":5,` + long + `}`, `{"total":5,` + strings.Replace(long, `{"n":2}`, `{"n":3}`, 1) + `}`, []string{`{"steps":[{"n":2}]}`}},
	} {
		typ, r := typeOf[task](false), &recordingCodec{}
		typ.Codec = r
		require.Equal(t, c.new, string(Merge([]byte(c.text), []byte(c.new), typ)), name)
		require.Equal(t, c.want, r.decoded, name)
	}
}

func TestFoldCaseMatchesEqualFold(t *testing.T) {
	t.Parallel()
	for _, names := range [][2]string{{"Total", "tOTAL"}, {"straße", "STRAẞE"}, {"kelvin", "\u212Aelvin"}, {"ſ", "S"}, {"a", "b"}, {"ı", "i"}, {"σ", "ς"}} {
		require.Equal(t, strings.EqualFold(names[0], names[1]), foldCase(names[0]) == foldCase(names[1]), names)
	}
	require.True(t, reflect.DeepEqual(parseObject([]byte(`5`), nil), &parsedObject{}))
}
