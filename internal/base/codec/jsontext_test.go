package codec_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/codec"
)

const invalidUTF8 = "a\xffb"

type (
	node struct {
		Name   string          `json:"name"`
		Raw    json.RawMessage `json:"raw,omitempty"`
		Next   []*node         `json:"next,omitempty"`
		Parent *node           `json:"-"`
		Hash   string          `json:"-"`
		secret string
	}
	ownJSON struct{ text string }
	ownText struct{ id string }
	base    struct{ Note string }
	digest  string
)

func (d digest) MarshalJSON() ([]byte, error) { return json.Marshal([]byte(d)) }

func (o ownJSON) MarshalJSON() ([]byte, error)  { return json.Marshal(o.text) }
func (o *ownText) MarshalText() ([]byte, error) { return []byte("id-" + o.id), nil }

func jsonProblem(t *testing.T, v any) string {
	t.Helper()
	text, err := json.Marshal(v)
	require.NoError(t, err)
	return codec.JSONTextProblem(text, v)
}

func TestJSONTextProblemAcceptsLosslessJSON(t *testing.T) {
	replaced := json.RawMessage(`"\ufffd"`) // U+FFFD forces JSONTextProblem to inspect the value
	tree := &node{Raw: replaced, Hash: invalidUTF8, secret: invalidUTF8}
	for range 40 {
		tree.Next = append(tree.Next, &node{Parent: tree, Next: []*node{{Parent: tree}}})
	}
	for _, v := range []any{
		nil, "", "\uFFFD", "\U0001F600\u2028\x00<", `\ufffd \ud800`, []byte(invalidUTF8), map[string]any{"\uFFFD": 1},
		json.RawMessage(`"\ud83d\ude00\\\ud83d\ude00\""`), replaced, []any{replaced, nil, (*ownText)(nil), &ownText{"x"}, []byte(invalidUTF8), digest(invalidUTF8)}, tree,
	} {
		require.Empty(t, jsonProblem(t, v), "%v", v)
	}
}

func TestJSONTextProblemFindsInvalidUTF8(t *testing.T) {
	for _, v := range []any{
		invalidUTF8, []string{"", invalidUTF8}, [1]string{invalidUTF8}, map[string]int{invalidUTF8: 1}, map[string]any{"a": map[string]string{"b": invalidUTF8}},
		&node{Name: invalidUTF8}, node{Next: []*node{{Name: invalidUTF8}}}, struct{ base }{base{invalidUTF8}}, ownJSON{invalidUTF8}, &ownText{invalidUTF8}, []any{&ownText{invalidUTF8}},
		[]any{json.RawMessage(`"\ud800"`), invalidUTF8},
	} {
		require.Equal(t, "contains text that is not UTF-8", jsonProblem(t, v), "%#v", v)
	}
	require.Equal(t, "contains text that is not UTF-8", codec.JSONTextProblem([]byte(`"`+invalidUTF8+`"`), nil))
}

func TestJSONTextProblemFindsLoneSurrogates(t *testing.T) {
	for _, text := range []string{`"\ud800"`, `"\uDC00x"`, `"\ud800\u0041"`, `"\ud800\n"`, `{"\ud800\\udc00":1}`, `"\ud83d\ude00\ude00"`, `"\\\ud800"`} {
		require.Equal(t, "contains half of a surrogate pair", jsonProblem(t, json.RawMessage(text)), text)
	}
}

func TestJSONTextProblemFindsExcessiveNesting(t *testing.T) {
	type list struct{ Next *list }
	deep := func(levels int) (l *list) {
		for range levels {
			l = &list{l}
		}
		return l
	}
	require.Empty(t, jsonProblem(t, deep(10_000)))
	if codec.UsesJSONv2 {
		_, err := json.Marshal(deep(10_001))
		require.ErrorContains(t, err, "exceeded max depth", "from Go 1.27, the encoder has the decoder's limit")
	} else {
		require.Equal(t, "is nested too deeply to be decoded", jsonProblem(t, deep(10_001)))
	}
	require.Empty(t, jsonProblem(t, json.RawMessage(`"`+strings.Repeat("{", 30_000)+`"`)))
}
