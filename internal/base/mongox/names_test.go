package mongox_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/mongox"
)

func TestDatabaseNameProblem(t *testing.T) {
	t.Parallel()
	for _, good := range []string{"", "harel", "é", strings.Repeat("x", 63), "a-b_c", "a*<>:|?"} {
		require.Empty(t, mongox.DatabaseNameProblem(good), good)
	}
	require.Equal(t, "must be at most 63 bytes, got 64", mongox.DatabaseNameProblem(strings.Repeat("é", 32)), "the limit is in bytes, not characters")
	require.Equal(t, "is not UTF-8", mongox.DatabaseNameProblem("a\xff"))
	for _, c := range "/\\. \"$\x00" {
		require.Contains(t, mongox.DatabaseNameProblem("a"+string(c)), "must not contain a space", "%q", c)
	}
}

func TestPrefixProblem(t *testing.T) {
	t.Parallel()
	longest := strings.Repeat("x", 255-len("db.")-len("outbox"))
	for _, good := range []string{"", "harel_", "a.", "systemic.", "a b ", longest} {
		require.Empty(t, mongox.PrefixProblem("db", good, "outbox"), good)
	}
	require.Equal(t, "is too long: the namespace would be 256 bytes, and MongoDB allows 255", mongox.PrefixProblem("db", longest, "outboxe"), "the collection name counts too")
	for prefix, reason := range map[string]string{
		"a$b": "$ or a NUL byte", "a\x00": "$ or a NUL byte", ".a": "must not start with a dot", "a..b": "consecutive dots",
		"system.": `must not start with "system."`, "\xff": "is not UTF-8",
	} {
		require.Contains(t, mongox.PrefixProblem("db", prefix, "outbox"), reason, "%q", prefix)
	}
}
