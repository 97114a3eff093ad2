package codec_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/codec"
)

const broken = "a\xffb"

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

func problem(t *testing.T, v any) string {
	t.Helper()
	text, err := json.Marshal(v)
	require.NoError(t, err)
	return codec.JSONTextProblem(text, v)
}

func TestWhatComesOutAsItWasIsNoProblem(t *testing.T) {
	replaced := json.RawMessage(`"\ufffd"`) // U+FFFD forces JSONTextProblem to inspect the value
	tree := &node{Raw: replaced, Hash: broken, secret: broken}
	for range 40 {
		tree.Next = append(tree.Next, &node{Parent: tree, Next: []*node{{Parent: tree}}})
	}
	for _, v := range []any{
		nil, "", "\uFFFD", "\U0001F600\u2028\x00<", `\ufffd \ud800`, []byte(broken), map[string]any{"\uFFFD": 1},
		json.RawMessage(`"\ud83d\ude00\\\ud83d\ude00\""`), replaced, []any{replaced, nil, (*ownText)(nil), &ownText{"x"}, []byte(broken), digest(broken)}, tree,
	} {
		require.Empty(t, problem(t, v), "%v", v)
	}
}

func TestTextThatIsNotUTF8IsFoundWhereverItStands(t *testing.T) {
	for _, v := range []any{
		broken, []string{"", broken}, [1]string{broken}, map[string]int{broken: 1}, map[string]any{"a": map[string]string{"b": broken}},
		&node{Name: broken}, node{Next: []*node{{Name: broken}}}, struct{ base }{base{broken}}, ownJSON{broken}, &ownText{broken}, []any{&ownText{broken}},
		[]any{json.RawMessage(`"\ud800"`), broken},
	} {
		require.Equal(t, "holds text that is not UTF-8", problem(t, v), "%#v", v)
	}
	require.Equal(t, "holds text that is not UTF-8", codec.JSONTextProblem([]byte(`"`+broken+`"`), nil))
}

func TestHalfOfASurrogatePairIsFound(t *testing.T) {
	for _, text := range []string{`"\ud800"`, `"\uDC00x"`, `"\ud800\u0041"`, `"\ud800\n"`, `{"\ud800\\udc00":1}`, `"\ud83d\ude00\ude00"`, `"\\\ud800"`} {
		require.Equal(t, "holds half of a surrogate pair", problem(t, json.RawMessage(text)), text)
	}
}

func TestWhatIsNestedTooDeepToBeReadIsFound(t *testing.T) {
	type list struct{ Next *list }
	deep := func(levels int) (l *list) {
		for range levels {
			l = &list{l}
		}
		return l
	}
	require.Empty(t, problem(t, deep(10_000)))
	require.Equal(t, "is nested too deep to be read again", problem(t, deep(10_001)))
	require.Empty(t, problem(t, json.RawMessage(`"`+strings.Repeat("{", 30_000)+`"`)))
}
