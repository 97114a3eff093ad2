package jsonmerge

import (
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// mergeAndDecode applies change to the value of text, and returns the merged text and its decoded value.
func mergeAndDecode[T any](t *testing.T, text string, change func(*T)) (merged string, v T) {
	t.Helper()
	merged = mergeChange(t, text, change)
	require.NoError(t, json.Unmarshal([]byte(merged), &v))
	return merged, v
}

// renamedCard decodes its card from the former member name if present. The decoder also sets a field that
// differs on every call.
type renamedCard[E any] struct {
	Card  nonceEncrypted `json:"card_enc"`
	extra any
}

func (r *renamedCard[E]) UnmarshalJSON(text []byte) error {
	var read struct {
		Enc  nonceEncrypted `json:"card_enc"`
		Card nonceEncrypted
	}
	err := json.Unmarshal(text, &read)
	r.Card = cmp.Or(read.Card, read.Enc)
	switch any(*new(E)).(type) {
	case string:
		r.extra = string(text)
	case func():
		r.extra = func() {}
	default:
		r.extra = map[string]any{"self": r, "input": slices.Clone(text)}
	}
	return err
}

func TestFormerNameDoesNotOverrideRandomisedCiphertext(t *testing.T) {
	t.Parallel()
	t.Run("RetainedInput", checkRenamedCard[string])
	t.Run("Func", checkRenamedCard[func()])
	t.Run("Cycle", checkRenamedCard[any])
}

func checkRenamedCard[E any](t *testing.T) {
	t.Parallel()
	for _, card := range []nonceEncrypted{"", "4111-1", "5500"} {
		merged, v := mergeAndDecode(t, `{"card":"4111-1","x":1}`, func(v *renamedCard[E]) { v.Card = card })
		assert.Equal(t, card, v.Card)
		assert.Regexp(t, `^{"card_enc":"[^"-]+","x":1}$`, merged)
	}
}

// omittedAddress is zero without a city, so omitzero treats a pointer to such a value like nil.
type omittedAddress address

func (o *omittedAddress) IsZero() bool { return o == nil || o.City == "" }

// nullableAddress encodes as null if it has no city.
type nullableAddress address

func (n nullableAddress) MarshalJSON() ([]byte, error) {
	if n.City == "" {
		return []byte("null"), nil
	}
	return json.Marshal(address(n))
}

func TestNilPointerStaysNil(t *testing.T) {
	t.Parallel()
	type pointers struct {
		A *omittedAddress  `json:"a,omitzero"`
		B *nullableAddress `json:"b"`
	}
	for _, value := range []string{`{"city":"a","street":"s"}`, `{"street":"s"}`} {
		text := `{"a":` + value + `,"b":` + value + `,"x":1}`
		assert.Equal(t, `{"b":null,"x":1}`, mergeChange(t, text, func(v *pointers) { *v = pointers{} }))
	}
	assert.Equal(t, `{"b":null}`, mergeChange(t, `{"b":{"city":"","street":"s"}}`, func(v *pointers) { v.B = nil }))

	type withDefault struct {
		A *omittedAddress `json:"a,omitzero"`
		R retryPolicy     `json:"r"`
	}
	assert.Equal(t, `{"r":{"max":0}}`, mergeChange(t, `{"a":{},"r":{"max":0}}`, func(v *withDefault) { v.A = nil }))
}

func TestZeroOverridesDefaultWithRandomisedCiphertext(t *testing.T) {
	t.Parallel()
	type job struct {
		Retries retryPolicy
		Each    []retryPolicy
		Token   nonceEncrypted
	}
	_, v := mergeAndDecode(t, `{"Retries":{"max":0},"Each":[{"max":1},{"max":0}],"Token":"a"}`, func(*job) {})
	require.Equal(t, job{Each: []retryPolicy{{1}, {0}}, Token: "a"}, v)
}

// cardOmitter decodes its Card field but does not encode it.
type cardOmitter struct{ Name, Card string }

func (u cardOmitter) MarshalJSON() ([]byte, error) {
	return json.Marshal(struct{ Name string }{u.Name})
}

type card[S ~string] struct {
	Kind string `json:"kind,omitempty"`
	Card S      `json:"card"`
}

// byCard sorts its items by card number when decoded, and drops those without one.
type byCard[S ~string] []card[S]

func (b *byCard[S]) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, (*[]card[S])(b))
	*b = slices.DeleteFunc(*b, func(i card[S]) bool { return i.Card == "" })
	slices.SortFunc(*b, func(x, y card[S]) int { return cmp.Compare(x.Card, y.Card) })
	return err
}

func TestPlaintextIsNotKeptToPreserveUnknownMembers(t *testing.T) {
	t.Parallel()
	type secrets struct {
		Keys  map[encryptedKey]address `json:"keys,omitempty"`
		Users []cardOmitter            `json:"users,omitempty"`
		Cards byCard[encrypted]        `json:"cards,omitempty"`
	}
	for text, want := range map[string]string{
		`{"keys":{"a":{"city":"b","x":1}},"x":1}`:               `{"keys":{"enc:YQ==":{"city":"b"}},"x":1}`,
		`{"users":[{"Name":"a","Card":"4111","x":1}]}`:          `{"users":[{"Name":"a","x":1}]}`,
		`{"cards":[{"kind":"k","card":"a","x":1},{"card":""}]}`: `{"cards":[{"kind":"k","card":"enc:YQ==","x":1}]}`,
		`{"cards":[{"card":"enc:YQ==","x":1},{"card":""}]}`:     `{"cards":[{"card":"enc:YQ==","x":1},{"card":""}]}`,
	} {
		assert.Equal(t, want, mergeChange(t, text, func(*secrets) {}))
	}
	assert.Equal(t, `{"Name":"a","x":1}`, mergeChange(t, `{"Name":"a","Card":"4111","x":1}`, func(v *cardOmitter) { v.Card = "" }))
}

func TestSortedItemsThatChangeFormDoNotSwapUnknownMembers(t *testing.T) {
	t.Parallel()
	t.Run("Deterministic", checkSortedCards[encrypted])
	t.Run("Randomised", checkSortedCards[nonceEncrypted])
}

func checkSortedCards[S ~string](t *testing.T) {
	t.Parallel()
	for _, order := range []string{"abc", "bac", "cba", "bca"} {
		text := `{"L":` + listOf(len(order), func(i int) string { return `{"kind":"k","card":"` + order[i:i+1] + `","of":"` + order[i:i+1] + `"}` }) + `}`
		var got struct {
			L []struct{ Card, Of encrypted }
		}
		require.NoError(t, json.Unmarshal([]byte(mergeChange(t, text, func(*struct{ L byCard[S] }) {})), &got))
		for _, item := range got.L {
			if item.Of != "" || order == "abc" {
				assert.Equal(t, item.Card, item.Of, order)
			}
		}
	}
}

// cappedLevel decodes values above 8 as zero.
type cappedLevel int

func (l *cappedLevel) UnmarshalJSON(text []byte) error {
	n, err := strconv.Atoi(string(text))
	if n <= 8 {
		*l = cappedLevel(n)
	}
	return err
}

// twoBitMask keeps only the two lowest bits when decoded.
type twoBitMask int

func (m *twoBitMask) UnmarshalJSON(text []byte) error {
	n, err := strconv.Atoi(string(text))
	*m = twoBitMask(n & 3)
	return err
}

// knownScopes keeps only the words "read" and "write" when decoded.
type knownScopes string

func (s *knownScopes) UnmarshalText(text []byte) error {
	known := slices.DeleteFunc(strings.Fields(string(text)), func(word string) bool { return word != "read" && word != "write" })
	*s = knownScopes(strings.Join(known, " "))
	return nil
}

// millisecondTime truncates a time to milliseconds when decoded.
type millisecondTime struct{ time.Time }

func (m *millisecondTime) UnmarshalJSON(text []byte) error {
	err := m.Time.UnmarshalJSON(text)
	m.Time = m.Truncate(time.Millisecond)
	return err
}

func TestLossilyDecodedValueIsKeptUntilChanged(t *testing.T) {
	t.Parallel()
	type narrow struct {
		Level  cappedLevel
		Mask   twoBitMask
		Scopes knownScopes
		Millis millisecondTime
		At     time.Time
		N      int
	}
	changed := narrow{Level: 2, Mask: 2, Scopes: "write", Millis: millisecondTime{time.Unix(1, 0).UTC()}, At: time.Unix(1, 0).UTC()}
	want, err := json.Marshal(changed)
	require.NoError(t, err)
	for _, member := range []string{
		`"Level":9`, `"Mask":5`, `"Scopes":"admin read"`, `"Scopes":"read admin write"`,
		`"Millis":"2024-01-01T00:00:00.654321+02:00"`, `"Millis":"2024-01-01T00:00:00.654321+00:00"`,
		`"At":"2024-01-01T00:00:00.123456789123+02:00"`, `"At":"2024-01-01T00:00:00.120000+00:00"`,
	} {
		assert.Contains(t, mergeChange(t, `{`+member+`,"N":1}`, func(v *narrow) { v.N++ }), member)
		assert.Equal(t, string(want), mergeChange(t, `{`+member+`,"N":1}`, func(v *narrow) { *v = changed }))
	}
}
