package admin_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/admin"
)

func TestPastedTextIsCleaned(t *testing.T) {
	for _, c := range []struct{ text, trimmed, stripped string }{
		{"", "", ""},
		{"\ufeff a b\u200b\u00a0\r\n", "a b", "a b"},
		{"\u200e\u2060a\u00ad\x1b", "a", "a"},
		{"a\u200bb", "a\u200bb", "a\u200bb"},
		{" « a » ", "« a »", "a"},
		{"„a“", "„a“", "a"},
		{"'a", "'a", "a"},
		{"`a`", "`a`", "a"},
		{`'it'\''s'`, `'it'\''s'`, "it's"},
		{`"a\tb"`, `"a\tb"`, "a\tb"},
	} {
		require.Equal(t, c.trimmed, admin.TrimInvisible(c.text))
		require.Equal(t, c.stripped, admin.StripPasted(c.text))
	}
}

func TestUnquoteRemovesOnlyAPair(t *testing.T) {
	for text, want := range map[string]string{`"a"`: "a", "“a”": "a", `"a\q"`: `a\q`, `'`: `'`, `'a"`: `'a"`, `k="v"`: `k="v"`} {
		require.Equal(t, want, admin.Unquote(text), text)
	}
}

func TestPluralize(t *testing.T) {
	for n, want := range map[int64]string{0: "0 runs are", 1: "1 run is", 2: "2 runs are", 1 << 40: "1099511627776 runs are"} {
		require.Equal(t, want, admin.Pluralize(n, "run is", "runs are"))
	}
}

func TestSplitList(t *testing.T) {
	t.Parallel()
	for list, want := range map[string][]string{"": {""}, " a b ": {" a b "}, "a,b , c": {"a", "b", "c"}, ",": {"", ""}, "a, ": {"a", ""}} {
		require.Equal(t, want, admin.SplitList(list), list)
	}
}
