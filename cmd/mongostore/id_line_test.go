package main

import (
	"encoding/binary"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestPrintedIDsAreReadFromStdin(t *testing.T) {
	t.Parallel()
	want := append(awkwardIDs(t), "\ufeffa", `"a"`, "'a'", "\ufffd", " ", "a\u200b", "a\r", "null", "-", strings.Repeat("long ", 20_000))
	var printed strings.Builder
	for _, id := range want {
		line := formatIDLine(id)
		require.Equal(t, line, escapeLine(line))
		printed.WriteString(line + "\n")
	}
	lf := printed.String()
	crlf := strings.ReplaceAll(lf, "\n", "\r\n")
	for _, text := range []string{
		lf, crlf, "\ufeff" + crlf, strings.TrimSuffix(lf, "\n"), "\n" + strings.ReplaceAll(lf, "\n", "\n\n \t\r\n"),
		encodeUTF16(binary.LittleEndian, "\ufeff"+crlf), encodeUTF16(binary.BigEndian, "\ufeff"+lf),
	} {
		ids, err := parseIDs([]byte(text))
		require.NoError(t, err)
		require.Equal(t, want, ids)
	}
}

func TestIDIsQuotedOnlyIfNecessary(t *testing.T) {
	t.Parallel()
	for id, want := range map[string]string{
		"o-1": "o-1", "a b": "a b", "'a'": "'a'", `say "hi"`: `say "hi"`, `dir\file`: `dir\file`, "日本": "日本",
		"a ": `"a "`, `"a"`: `"\"a\""`, "a\tb": `"a\tb"`, "a\u202eb": `"a\u202eb"`,
	} {
		require.Equal(t, want, formatIDLine(id))
	}
}

// A damaged document may have such an ID.
func TestInvalidIDIsNotReadAsAnother(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"", "a\xff"} {
		_, err := parseIDs([]byte(formatIDLine(id)))
		require.ErrorContains(t, err, "line 1 of standard input")
	}
}

func TestUnclearLineIsRejectedWithItsNumber(t *testing.T) {
	t.Parallel()
	for want, lines := range map[error][]string{
		errLineSpace:   {"a ", " a", "a\t", "a\u00a0", "\ufeffa", "a\u200b", "a\r", ` "a"`},
		errLineControl: {"a\tb", "a\rb"},
		errLineQuoting: {`"a`, `""`, `"a" for mailer`, `"a","b"`, `"\ud800"`, `"dir\x"`},
		errLineDamaged: {"a\ufffd", encodeUTF16(binary.LittleEndian, "ab")},
	} {
		for _, line := range lines {
			_, err := parseIDs([]byte("first\r\n\r\n" + line + "\r\nlast\r\n"))
			require.EqualError(t, err, "line 3 of standard input "+want.Error(), "%q", line)
		}
	}
}
