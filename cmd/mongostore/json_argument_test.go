package main

import (
	"encoding/binary"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// requireArgs is requireRun for arguments that contain white space.
func (s *fixture) requireArgs(t *testing.T, code int, want string, args ...string) runResult {
	t.Helper()
	r := s.run(t, args...)
	require.Equal(t, code, r.code, "%q\n%s%s", args, r.out, r.err)
	require.Contains(t, r.out+r.err, want, "%q", args)
	return r
}

func TestMalformedJSONIsReportedWithItsPosition(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`{"a":1,}`:                    "line 1, column 8: invalid character '}'",
		`{"cents":4200,"cents":42}`:   "line 1, column 15: duplicate object member name",
		"{\r\n  \"é\": 1 2\r\n}":      "line 2, column 10: invalid character '2' after object value",
		"{“a”:1}":                     "line 1, column 2: invalid character '“'",
		"[1,é]":                       "line 1, column 4: invalid character 'é'",
		`{"a":`:                       "line 1, column 6: unexpected EOF",
		"tru":                         "line 1, column 4: unexpected EOF",
		"{}\n{}":                      "line 2, column 1: invalid character '{' after top-level value",
		"[\n\"\ufffd\xff\"]":          "line 2, column 3: invalid UTF-8",
		"mongodb://ann:s3cr3t@host/a": "line 1, column 1: invalid character 'm'",
	} {
		s := &fixture{stdin: text}
		for _, args := range [][]string{{"start", "w", "r"}, {"signal", "r", "go"}, {"resolve", "r", "step a"}} {
			for _, argument := range []string{text, "-"} {
				require.NotContains(t, s.requireArgs(t, exitUsage, want, append(args, argument)...).err, "s3cr3t")
			}
		}
	}
	(&fixture{}).requireArgs(t, exitUsage, "line 1, column 1: unexpected EOF", "start", "w", "r", "")
}

func TestUnusableJSONOnStandardInputIsRejected(t *testing.T) {
	t.Parallel()
	for stdin, want := range map[string]string{
		"": "has no JSON", "\ufeff \r\n": "has no JSON", "\ufeff\"\xe9\"": "line 1, column 2: invalid UTF-8",
		"\xff\xfe1\x002": "malformed at line 1, column 2", // truncated UTF-16
	} {
		(&fixture{stdin: stdin}).requireRun(t, "start w r -", exitUsage, want)
	}
	(&fixture{stdin: "1"}).requireRun(t, "signal - go -", exitUsage, "standard input can be read only once")
}

func TestJSONOnStandardInputIsReadOnlyUpToItsLimit(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "reads 32 MiB")
	parse := func(stdin io.Reader) error {
		_, err := (&app{processEnvironment: processEnvironment{stdin: stdin}}).parseOptionalJSON(t.Context(), []string{"-"})
		return err
	}
	largest := strings.Repeat("1", maxStdinJSONBytes)
	require.NoError(t, parse(strings.NewReader(largest)))
	tooLarge := strings.NewReader(largest + "111")
	require.ErrorContains(t, parse(tooLarge), "at most 16 MiB")
	require.NotZero(t, tooLarge.Len(), "endless input must not be read to its end")
}

func TestJSONComesFromStandardInput(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := newQueueWithRuns(t)
	s.stdin = "\ufeff\"retry\"\r\n"
	s.requireRun(t, "start order r - -yes", exitOK, "1 of 1 run")
	s.drain(t)
	s.requireRun(t, "pause -flow r -yes", exitOK)
	s.stdin = encodeUTF16(binary.BigEndian, "\ufeff\"by hand\"")
	s.requireArgs(t, exitOK, "1 of 1 run", "resolve", "-yes", "--", "r", "step charge", "-")
	s.requireRun(t, "show -flow -json r", exitOK, "by hand")
	s.requireRun(t, "resume r -yes", exitOK)
	s.stdin = encodeUTF16(binary.LittleEndian, "\ufeff{\r\n  \"by\": \"Zoë 😀\"\r\n}\r\n")
	s.requireRun(t, "signal r approval - -yes", exitOK, "1 of 1 run")
	s.drain(t)
	got, err := s.order.Handle("r").Result(t.Context())
	require.NoError(t, err)
	require.Equal(t, map[string]any{"by": "Zoë 😀"}, got)
}
