package jsonmerge

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"slices"
	"testing"
)

// odd has members whose types do what encoders and decoders of users' own may do.
type odd struct {
	ID      string          `json:"id"`
	Version int             `json:"version"`
	Any     any             `json:"any"`
	Raw     json.RawMessage `json:"raw,omitempty"`
	ByN     map[int]inner   `json:"by_n,omitempty"`
	Pair    [2]inner        `json:"pair"`
	Ordered ordered         `json:"ordered,omitempty"`
	Set     set             `json:"set,omitempty"`
	State   state           `json:"state"`
	Amount  amount          `json:"amount"`
	Strict  *strict         `json:"strict,omitempty"`
	First   first           `json:"first,omitempty"`
	Old     versioned       `json:"old,omitzero"`
	One     int             `json:"One,omitempty"`
	Other   int             `json:"one,omitempty"`
	Cards   []entry[sealed] `json:"cards,omitempty"`
	Contact contact         `json:"contact,omitzero"`
	Sorted  byRank          `json:"sorted,omitempty"`
	Omitted *omitted        `json:"omitted,omitzero"`
	Null    *nullable       `json:"null,omitempty"`
	User    unwritten       `json:"user,omitzero"`
}

// ordered is a map that keeps the order of its keys.
type ordered []member

func (o ordered) MarshalJSON() ([]byte, error) { return encode(o), nil }

func (o *ordered) UnmarshalJSON(text []byte) error {
	*o = nil
	for _, m := range parse(text, nil).members {
		m.key, m.part = bytes.Clone(m.key), bytes.Clone(m.value)
		*o = append(*o, m)
	}
	return nil
}

// set is written as a sorted list without duplicates.
type set []string

func (s *set) UnmarshalJSON(text []byte) error {
	var list []string
	err := json.Unmarshal(text, &list)
	slices.Sort(list)
	*s = slices.Compact(list)
	return err
}

// strict refuses what it does not know, and has a default.
type strict struct {
	N int `json:"n"`
}

func (s *strict) UnmarshalJSON(text []byte) error {
	type plain strict
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	*s = strict{N: 7}
	return decoder.Decode((*plain)(s))
}

// first panics without a first item, and is read by it.
type first []int

func (f *first) UnmarshalJSON(text []byte) error {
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

// FuzzMergedTextLoadsAsWhatWasCommitted merges the value of one text over another.
func FuzzMergedTextLoadsAsWhatWasCommitted(f *testing.F) {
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
		requireMerges(t, a, b, typeOf[odd](false))
		requireMerges(t, a, b, typeOf[versioned](true))
		requireMerges(t, a, b, typeOf[older](false))
		requireMerges(t, a, b, typeOf[contact](true))
	})
}

func requireMerges(t *testing.T, a, b []byte, typ Type) {
	if _, ok := typ.again(a); !ok {
		return // no program has loaded it
	}
	committed, ok := typ.again(b)
	if !ok {
		return
	}
	want, ok := typ.again(committed)
	if !ok {
		return // the type does not read what it writes
	}
	merged := Merge(a, committed, typ)
	loaded, ok := typ.again(merged)
	if !json.Valid(merged) || !ok || !bytes.Equal(loaded, want) && !bytes.Equal(loaded, committed) {
		t.Fatalf("%s\nover %s\nis %s\nwhich loads as %s", committed, a, merged, loaded)
	}
	requireSameUnwrittenState(t, merged, committed, typ)
	// No type here reads this member, so no conflict elsewhere may cost it.
	const unknown = `"never read":[1.0]`
	if len(parse(a, nil).members) > 0 && isObject(committed) {
		with := append([]byte("{"+unknown+","), bytes.TrimSpace(a)[1:]...)
		if _, ok := typ.again(with); ok && !bytes.Contains(Merge(with, committed, typ), []byte(unknown)) {
			t.Fatalf("%s\nover %s\nloses the unknown member", committed, with)
		}
	}
	if again := Merge(a, committed, typ); !bytes.Equal(merged, again) {
		t.Fatalf("%s, and the next time %s", merged, again)
	}
}

// requireSameUnwrittenState compares the fields whose differences do not show in the encoding.
func requireSameUnwrittenState(t *testing.T, merged, committed []byte, typ Type) {
	a, _ := typ.Load(merged)
	b, _ := typ.Load(committed)
	got, isOdd := a.(*odd)
	want, _ := b.(*odd)
	if isOdd && (got.User != want.User || !reflect.DeepEqual(got.Omitted, want.Omitted) || !reflect.DeepEqual(got.Null, want.Null)) {
		t.Fatalf("%s loads as another value than %s", merged, committed)
	}
}
