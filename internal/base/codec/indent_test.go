package codec

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func nestInArrays(levels int, value string) string {
	return strings.Repeat("[", levels) + value + strings.Repeat("]", levels)
}

func FuzzIndentJSONMatchesTheStandardLibrary(f *testing.F) {
	for _, text := range []string{
		"", "x", "[1,", "1", ` "a" `, "{ }\n", `{"a":[],"b":{},"c":[{"d":null},1e3, "<\u00e9>é"],"\"[,:\\":"}"}`, "\"\xff\u2028\"",
		nestInArrays(maxIndentedLevels, "1,2"),
	} {
		f.Add([]byte(text), "  ")
	}
	f.Fuzz(func(t *testing.T, text []byte, prefix string) {
		if bytes.Count(text, []byte("{"))+bytes.Count(text, []byte("[")) > maxIndentedLevels || strings.Trim(prefix, " ") != "" {
			t.Skip()
		}
		var want bytes.Buffer
		err := json.Indent(&want, text, prefix, "  ")
		got, ok := IndentJSON(text, prefix)
		require.Equal(t, err == nil, ok)
		require.Equal(t, want.String(), got)
	})
}

func TestIndentJSONWritesDeepValuesOnOneLine(t *testing.T) {
	t.Parallel()
	deep := nestInArrays(9000, `{"a":1,"b":[]}`)
	shallow, _ := IndentJSON([]byte(nestInArrays(maxIndentedLevels, "7,7")), "")
	got, ok := IndentJSON([]byte(nestInArrays(maxIndentedLevels, deep+", "+deep)), "")
	require.True(t, ok)
	require.Equal(t, strings.ReplaceAll(shallow, "7", deep), got)
}
