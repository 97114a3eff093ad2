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

// loaded commits a change to text, and returns the merged text and its value.
func loaded[T any](t *testing.T, text string, change func(*T)) (merged string, v T) {
	t.Helper()
	merged = commit(t, text, change)
	require.NoError(t, json.Unmarshal([]byte(merged), &v))
	return merged, v
}

// renamedCard prefers the former name of its card. Its decoder also sets a field that differs from call to call.
type renamedCard[E any] struct {
	Card  salted `json:"card_enc"`
	extra any
}

func (r *renamedCard[E]) UnmarshalJSON(text []byte) error {
	var read struct {
		Enc  salted `json:"card_enc"`
		Card salted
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

func TestAFormerNameDoesNotOverrideRandomisedCiphertext(t *testing.T) {
	t.Parallel()
	t.Run("RetainedInput", checkRenamedCard[string])
	t.Run("Func", checkRenamedCard[func()])
	t.Run("Cycle", checkRenamedCard[any])
}

func checkRenamedCard[E any](t *testing.T) {
	t.Parallel()
	for _, card := range []salted{"", "4111-1", "5500"} {
		merged, v := loaded(t, `{"card":"4111-1","x":1}`, func(v *renamedCard[E]) { v.Card = card })
		assert.Equal(t, card, v.Card)
		assert.Regexp(t, `^{"card_enc":"[^"-]+","x":1}$`, merged)
	}
}

// omitted is zero without a city, so omitzero treats a pointer to such a value like nil.
type omitted address

func (o *omitted) IsZero() bool { return o == nil || o.City == "" }

// nullable writes its empty value as null.
type nullable address

func (n nullable) MarshalJSON() ([]byte, error) {
	if n.City == "" {
		return []byte("null"), nil
	}
	return json.Marshal(address(n))
}

func TestANilPointerStaysNil(t *testing.T) {
	t.Parallel()
	type pointers struct {
		A *omitted  `json:"a,omitzero"`
		B *nullable `json:"b"`
	}
	for _, value := range []string{`{"city":"a","street":"s"}`, `{"street":"s"}`} {
		text := `{"a":` + value + `,"b":` + value + `,"x":1}`
		assert.Equal(t, `{"b":null,"x":1}`, commit(t, text, func(v *pointers) { *v = pointers{} }))
	}
	assert.Equal(t, `{"b":null}`, commit(t, `{"b":{"city":"","street":"s"}}`, func(v *pointers) { v.B = nil }))

	type withDefault struct {
		A *omitted `json:"a,omitzero"`
		R retries  `json:"r"`
	}
	assert.Equal(t, `{"r":{"max":0}}`, commit(t, `{"a":{},"r":{"max":0}}`, func(v *withDefault) { v.A = nil }))
}

func TestAZeroOverridesADefaultBesideRandomisedCiphertext(t *testing.T) {
	t.Parallel()
	type job struct {
		Retries retries
		Each    []retries
		Token   salted
	}
	_, v := loaded(t, `{"Retries":{"max":0},"Each":[{"max":1},{"max":0}],"Token":"a"}`, func(*job) {})
	require.Equal(t, job{Each: []retries{{1}, {0}}, Token: "a"}, v)
}

// unwritten reads a card and does not write it.
type unwritten struct{ Name, Card string }

func (u unwritten) MarshalJSON() ([]byte, error) { return json.Marshal(struct{ Name string }{u.Name}) }

type card[S ~string] struct {
	Kind string `json:"kind,omitempty"`
	Card S      `json:"card"`
}

// byCard sorts its items by their secret, and drops those that have none.
type byCard[S ~string] []card[S]

func (b *byCard[S]) UnmarshalJSON(text []byte) error {
	err := json.Unmarshal(text, (*[]card[S])(b))
	*b = slices.DeleteFunc(*b, func(i card[S]) bool { return i.Card == "" })
	slices.SortFunc(*b, func(x, y card[S]) int { return cmp.Compare(x.Card, y.Card) })
	return err
}

func TestPlainTextDoesNotStayForTheSakeOfUnknownMembers(t *testing.T) {
	t.Parallel()
	type secrets struct {
		Keys  map[sealedKey]address `json:"keys,omitempty"`
		Users []unwritten           `json:"users,omitempty"`
		Cards byCard[sealed]        `json:"cards,omitempty"`
	}
	for text, want := range map[string]string{
		`{"keys":{"a":{"city":"b","x":1}},"x":1}`:               `{"keys":{"enc:YQ==":{"city":"b"}},"x":1}`,
		`{"users":[{"Name":"a","Card":"4111","x":1}]}`:          `{"users":[{"Name":"a","x":1}]}`,
		`{"cards":[{"kind":"k","card":"a","x":1},{"card":""}]}`: `{"cards":[{"kind":"k","card":"enc:YQ==","x":1}]}`,
		`{"cards":[{"card":"enc:YQ==","x":1},{"card":""}]}`:     `{"cards":[{"card":"enc:YQ==","x":1},{"card":""}]}`,
	} {
		assert.Equal(t, want, commit(t, text, func(*secrets) {}))
	}
	assert.Equal(t, `{"Name":"a","x":1}`, commit(t, `{"Name":"a","Card":"4111","x":1}`, func(v *unwritten) { v.Card = "" }))
}

func TestSortedItemsThatChangeFormDoNotSwapUnknownMembers(t *testing.T) {
	t.Parallel()
	t.Run("Deterministic", checkSortedCards[sealed])
	t.Run("Randomised", checkSortedCards[salted])
}

func checkSortedCards[S ~string](t *testing.T) {
	t.Parallel()
	for _, order := range []string{"abc", "bac", "cba", "bca"} {
		text := `{"L":` + listOf(len(order), func(i int) string { return `{"kind":"k","card":"` + order[i:i+1] + `","of":"` + order[i:i+1] + `"}` }) + `}`
		var got struct{ L []struct{ Card, Of sealed } }
		require.NoError(t, json.Unmarshal([]byte(commit(t, text, func(*struct{ L byCard[S] }) {})), &got))
		for _, item := range got.L {
			if item.Of != "" || order == "abc" {
				assert.Equal(t, item.Card, item.Of, order)
			}
		}
	}
}

// level knows the values up to 8.
type level int

func (l *level) UnmarshalJSON(text []byte) error {
	n, err := strconv.Atoi(string(text))
	if n <= 8 {
		*l = level(n)
	}
	return err
}

// mask knows two bits.
type mask int

func (m *mask) UnmarshalJSON(text []byte) error {
	n, err := strconv.Atoi(string(text))
	*m = mask(n & 3)
	return err
}

// scopes knows two words.
type scopes string

func (s *scopes) UnmarshalText(text []byte) error {
	known := slices.DeleteFunc(strings.Fields(string(text)), func(word string) bool { return word != "read" && word != "write" })
	*s = scopes(strings.Join(known, " "))
	return nil
}

// millis holds a time to the millisecond.
type millis struct{ time.Time }

func (m *millis) UnmarshalJSON(text []byte) error {
	err := m.Time.UnmarshalJSON(text)
	m.Time = m.Truncate(time.Millisecond)
	return err
}

func TestAValueThatTheTypeNarrowsStaysUntilItIsChanged(t *testing.T) {
	t.Parallel()
	type narrow struct {
		Level  level
		Mask   mask
		Scopes scopes
		Millis millis
		At     time.Time
		N      int
	}
	changed := narrow{Level: 2, Mask: 2, Scopes: "write", Millis: millis{time.Unix(1, 0).UTC()}, At: time.Unix(1, 0).UTC()}
	want, err := json.Marshal(changed)
	require.NoError(t, err)
	for _, member := range []string{
		`"Level":9`, `"Mask":5`, `"Scopes":"admin read"`, `"Scopes":"read admin write"`,
		`"Millis":"2024-01-01T00:00:00.654321+02:00"`, `"Millis":"2024-01-01T00:00:00.654321+00:00"`,
		`"At":"2024-01-01T00:00:00.123456789123+02:00"`, `"At":"2024-01-01T00:00:00.120000+00:00"`,
	} {
		assert.Contains(t, commit(t, `{`+member+`,"N":1}`, func(v *narrow) { v.N++ }), member)
		assert.Equal(t, string(want), commit(t, `{`+member+`,"N":1}`, func(v *narrow) { *v = changed }))
	}
}
