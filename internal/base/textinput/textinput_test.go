package textinput_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/textinput"
)

func TestDecode(t *testing.T) {
	t.Parallel()
	for data, want := range map[string]string{
		"": "", "a": "a", "é\r\n": "é\r\n", "\ufeff": "", "\ufeffé": "é", "a\ufeff": "a\ufeff",
		"\xff\xfe\xe9\x00\x3d\xd8\x00\xde": "é😀",
		"\xfe\xff\x00\xe9\xd8\x3d\xde\x00": "é😀",
		"\xff\xfea\x00b":                   "a\ufffd",
		"\xff\xfea\x00\x3d\xd8":            "a\ufffd",
	} {
		text, err := textinput.Decode([]byte(data))
		require.NoError(t, err, "%q", data)
		require.Equal(t, want, text, "%q", data)
	}
}

func TestDecodeRejectsInvalidUTF8WithAndWithoutByteOrderMark(t *testing.T) {
	t.Parallel()
	for _, mark := range []string{"", "\ufeff"} {
		for data, want := range map[string]string{
			"\xe9": "line 1, column 1", "a\r\né\xe9b": "line 2, column 2", "a\xc3": "line 1, column 2",
			strings.Repeat("é\n", 10_000) + "\xff": "line 10001, column 1",
		} {
			_, err := textinput.Decode([]byte(mark + data))
			require.EqualError(t, err, want+": invalid UTF-8")
		}
	}
}

func TestValidateJSON(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"null", " 1e999\r\n", `[{"a":1,"A":2},{"a":3}]`, `"\ud83d\ude00"`} {
		require.NoError(t, textinput.ValidateJSON(text), text)
	}
	for text, want := range map[string]string{
		"":                                "line 1, column 1: unexpected EOF",
		`{"cents":4200,"cents":42}`:       "line 1, column 15: duplicate object member name",
		"[{\"é\":1,\r\n \"\\u00e9\":2}]":  "line 2, column 2: duplicate object member name",
		`"\ud800 alone"`:                  "line 1, column 2: invalid surrogate pair",
		"\"\xff\"":                        "line 1, column 2: invalid UTF-8",
		`{"mongodb://ann:s3cr3t@host":x}`: "line 1, column 30: invalid character 'x'",
	} {
		err := textinput.ValidateJSON(text)
		require.ErrorContains(t, err, want, text)
		require.NotContains(t, err.Error(), "s3cr3t")
	}
}
