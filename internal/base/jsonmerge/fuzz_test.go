package jsonmerge

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"slices"
	"testing"
)

// unusualFields has fields that cover the behaviours of custom encoders and decoders.
type unusualFields struct {
	ID      string                   `json:"id"`
	Version int                      `json:"version"`
	Any     any                      `json:"any"`
	Raw     json.RawMessage          `json:"raw,omitempty"`
	ByN     map[int]nestedObject     `json:"by_n,omitempty"`
	Pair    [2]nestedObject          `json:"pair"`
	Ordered orderedMap               `json:"ordered,omitempty"`
	Set     sortedSet                `json:"set,omitempty"`
	State   state                    `json:"state"`
	Amount  amount                   `json:"amount"`
	Strict  *strictObject            `json:"strict,omitempty"`
	First   scaledList               `json:"first,omitempty"`
	Old     versionedTotal           `json:"old,omitzero"`
	One     int                      `json:"One,omitempty"`
	Other   int                      `json:"one,omitempty"`
	Cards   []ledgerEntry[encrypted] `json:"cards,omitempty"`
	Contact contact                  `json:"contact,omitzero"`
	Sorted  byRank                   `json:"sorted,omitempty"`
	Omitted *omittedAddress          `json:"omitted,omitzero"`
	Null    *nullableAddress         `json:"null,omitempty"`
	User    cardOmitter              `json:"user,omitzero"`
}

// orderedMap is a JSON object that preserves the order of its keys.
type orderedMap []member

func (o orderedMap) MarshalJSON() ([]byte, error) { return encodeObject(o), nil }

func (o *orderedMap) UnmarshalJSON(text []byte) error {
	*o = nil
	for _, m := range parseObject(text, nil).members {
		m.quotedName, m.valueMinusUnchangedArrayEnds = bytes.Clone(m.quotedName), bytes.Clone(m.value)
		*o = append(*o, m)
	}
	return nil
}

// sortedSet sorts its strings and removes duplicates when decoded.
type sortedSet []string

func (s *sortedSet) UnmarshalJSON(text []byte) error {
	var list []string
	err := json.Unmarshal(text, &list)
	slices.Sort(list)
	*s = slices.Compact(list)
	return err
}

// strictObject rejects unknown members, and defaults N to 7.
type strictObject struct {
	N int `json:"n"`
}

func (s *strictObject) UnmarshalJSON(text []byte) error {
	type plain strictObject
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	*s = strictObject{N: 7}
	return decoder.Decode((*plain)(s))
}

// scaledList multiplies its other items by the first when decoded, and panics if the list is empty.
type scaledList []int

func (f *scaledList) UnmarshalJSON(text []byte) error {
	var list []int
	if err := json.Unmarshal(text, &list); err != nil {
		return err
	}
	if list[0] < 0 {
		return errors.New("negative")
	}
	for i := range list[1:] {
		list[i+1] *= list[0]
	}
	*f = list
	return nil
}

// FuzzMergeDecodesToCommittedValue decodes text b and merges the result with text a as the stored snapshot.
func FuzzMergeDecodesToCommittedValue(f *testing.F) {
	texts := []string{
		`{"id":"a","version":1,"any":616581622363398142,"raw":{"b":1.0,"a":2},"by_n":{"1":{"city":"x","h":1}},"pair":[{"far":1},{"far":2,"h":1}]}`,
		`{"id":"a","version":2,"any":{"n":1.0},"raw":[1, 2],"by_n":{"01":{"city":"y"}},"pair":[{"far":1},{"far":3}],"hidden":{"x":[1.0]}}`,
		`{"ordered":{"z":1,"a":{"h":2}},"set":["b","a","b"],"state":"PAUSED","amount":{"pennies":5},"strict":{"n":1},"first":[2,1,3]}`,
		`{"ordered":{"a":{"h":2},"z":2},"set":["a"],"state":"DONE","amount":{"cents":6},"strict":{},"first":[2,1]}`,
		`{"old":{"schema":1,"total":5},"One":1,"one":2,"ONE":3,"\u0069d":"b"}`, `{"old":{"schema":2,"total":0},"one":1}`, `{"first":[]}`,
		`{"cards":[{"id":1,"card":"4111","h":1},{"n":1,"card":"enc:YQ==","h":2}],"contact":{"mail":"a","h":1},"sorted":[{"rank":2,"h":2},{"rank":1}]}`,
		`{"cards":[{"n":1,"card":"a"},{"id":1,"n":2}],"contact":{"email":"","mail":""},"sorted":[{"rank":2}],"unknown":[1.0]}`,
		`{"omitted":{"city":"a","h":1},"null":{"h":1},"user":{"Name":"a","Card":"4111","h":1}}`,
		`null`, `{}`, ` { } `,
	}
	for _, a := range texts {
		for _, b := range texts {
			f.Add([]byte(a), []byte(b))
		}
	}
	f.Fuzz(func(t *testing.T, a, b []byte) {
		requireValidMerge(t, a, b, typeOf[unusualFields](false))
		requireValidMerge(t, a, b, typeOf[versionedTotal](true))
		requireValidMerge(t, a, b, typeOf[olderOrder](false))
		requireValidMerge(t, a, b, typeOf[contact](true))
	})
}

func requireValidMerge(t *testing.T, a, b []byte, typ Type) {
	if _, ok := typ.reencode(a); !ok {
		return // a program could not have loaded this snapshot
	}
	committed, ok := typ.reencode(b)
	if !ok {
		return
	}
	want, ok := typ.reencode(committed)
	if !ok {
		return // the type cannot decode its own output
	}
	merged := Merge(a, committed, typ)
	loaded, ok := typ.reencode(merged)
	if !json.Valid(merged) || !ok || !bytes.Equal(loaded, want) && !bytes.Equal(loaded, committed) {
		t.Fatalf("merging %s\ninto %s\nreturned %s\nwhich decodes to a different value: %s", committed, a, merged, loaded)
	}
	requireSameUnwrittenState(t, merged, committed, typ)
	// No test type decodes this member, so the merge must keep the member even if it drops others.
	const unknown = `"never read":[1.0]`
	if len(parseObject(a, nil).members) > 0 && isObject(committed) {
		with := append([]byte("{"+unknown+","), bytes.TrimSpace(a)[1:]...)
		if _, ok := typ.reencode(with); ok && !bytes.Contains(Merge(with, committed, typ), []byte(unknown)) {
			t.Fatalf("merging %s\ninto %s\nlost the unknown member", committed, with)
		}
	}
	if again := Merge(a, committed, typ); !bytes.Equal(merged, again) {
		t.Fatalf("Merge is not deterministic: returned %s, then %s", merged, again)
	}
}

// requireSameUnwrittenState compares the fields whose differences do not show in the encoding.
func requireSameUnwrittenState(t *testing.T, merged, committed []byte, typ Type) {
	a, _ := typ.Load(merged)
	b, _ := typ.Load(committed)
	got, ok := a.(*unusualFields)
	want, _ := b.(*unusualFields)
	if ok && (got.User != want.User || !reflect.DeepEqual(got.Omitted, want.Omitted) || !reflect.DeepEqual(got.Null, want.Null)) {
		t.Fatalf("merged text %s decodes to a different value than committed text %s", merged, committed)
	}
}
