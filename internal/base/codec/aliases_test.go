package codec

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
)

type (
	attachment struct {
		Inline bool `json:"inline"`
	}
	image struct {
		Width int32 `json:"width"`
	}
	mail struct {
		Image image `json:"inline"`
	}
	chain struct {
		Next *chain `json:"inline,omitempty"`
	}
	headers struct {
		Inline map[string]string `json:"inline,omitempty"`
		Size   int32             `json:"size"`
	}
)

func TestJSONNamesAreNotTreatedAsBSONOptions(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		v    any
		want string
	}{
		"a struct":         {mail{image{1}}, `{"inline":{"width":1}}`},
		"a map":            {headers{map[string]string{"inline": "a"}, 1}, `{"inline":{"inline":"a"},"size":1}`},
		"an omitted map":   {headers{Size: 1}, `{"size":1}`},
		"a recursive type": {chain{&chain{}}, `{"inline":{}}`},
		"deep down":        {map[string][]*attachment{"a": {{true}, nil}}, `{"a":[{"inline":true},null]}`},
		"embedded":         {struct{ attachment }{attachment{true}}, `{"inline":true}`},
		"inlined": {struct {
			A *attachment `bson:",inline"`
		}{&attachment{true}}, `{"inline":true}`},
		"with real options": {struct {
			A string `json:"omitempty"`
			B string `json:"inline,omitempty"`
		}{}, `{"omitempty":""}`},
		"a bson tag": {struct {
			Image image `bson:"inline" json:"image"`
		}{image{1}}, `{"width":1}`},
	} {
		doc, err := EncodeDocument(c.v)
		require.NoError(t, err, name)
		text, err := bson.MarshalExtJSON(doc, false, false)
		require.NoError(t, err)
		require.Equal(t, c.want, string(text), name)
		back := reflect.New(reflect.TypeOf(c.v))
		require.NoError(t, DecodeDocument(doc, back.Interface()), name)
		require.Equal(t, c.v, back.Elem().Interface(), name)
	}
}

func TestFieldNamedTruncateDoesNotTruncate(t *testing.T) {
	t.Parallel()
	var v struct {
		N int `json:"truncate"`
	}
	require.Error(t, DecodeDocument(encodeWithPlainDriver(t, bson.M{"truncate": 1.5}), &v))
}

func TestDecodeFieldInlinedByPlainDriver(t *testing.T) {
	t.Parallel()
	type both struct {
		Mail    mail
		Headers []headers
	}
	want := both{mail{image{1}}, []headers{{map[string]string{"a": "b"}, 1}}}
	var got both
	require.NoError(t, DecodeDocument(encodeWithPlainDriver(t, want), &got))
	require.Equal(t, want, got)
	var top mail
	require.NoError(t, DecodeDocument(encodeWithPlainDriver(t, want.Mail), &top))
	require.Equal(t, want.Mail, top)
}
