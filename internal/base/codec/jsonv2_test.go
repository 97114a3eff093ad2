//go:build goexperiment.jsonv2

package codec

import (
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
)

type (
	streamed    struct{ text string } // has only the methods of Go 1.27
	onlyStreams struct{ N int }       // writes a string, which it cannot read
	mixed       struct {              // writes its unexported field
		Unit string
		n    int
	}
)

func (s streamed) MarshalJSONTo(e *jsontext.Encoder) error { return jsonv2.MarshalEncode(e, s.text) }
func (s *streamed) UnmarshalJSONFrom(d *jsontext.Decoder) error {
	return jsonv2.UnmarshalDecode(d, &s.text)
}
func (onlyStreams) MarshalJSONTo(e *jsontext.Encoder) error { return jsonv2.MarshalEncode(e, "x") }
func (m mixed) MarshalJSONTo(e *jsontext.Encoder) error     { return jsonv2.MarshalEncode(e, m.n) }

func TestMethodsOfJSONv2CountAsMarshalers(t *testing.T) {
	t.Parallel()
	problem := func(v any) string {
		text, err := json.Marshal(v)
		require.NoError(t, err)
		return JSONTextProblem(text, v)
	}
	require.Empty(t, problem(streamed{"a"}))
	require.Equal(t, invalidUTF8Reason, problem(streamed{"\xff"}))
	require.Equal(t, "MarshalJSONTo", inheritedMarshalMethod(reflect.TypeFor[struct{ streamed }]()))
	require.True(t, MayFailToDecode(addressableCopy(onlyStreams{})))
	require.False(t, MayFailToDecode(addressableCopy(streamed{})))

	var decoded struct{ S streamed }
	doc, err := EncodeDocument(struct{ S streamed }{streamed{"a"}})
	require.NoError(t, err)
	require.NoError(t, DecodeDocument(doc, &decoded))
	require.Equal(t, "a", decoded.S.text)
	_, err = EncodeDocument(mixed{"kg", 1})
	require.ErrorContains(t, err, "unexported fields would be lost")
}
