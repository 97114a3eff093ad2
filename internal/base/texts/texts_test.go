package texts_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/base/texts"
)

func TestErrorTextTruncatesAtCharacterBoundary(t *testing.T) {
	t.Parallel()
	require.Empty(t, texts.ErrorText(nil))
	for text, want := range map[string]string{
		"": "", "short": "short", "a\xffb": "a\uFFFDb",
		strings.Repeat("x", texts.MaxBytes):         strings.Repeat("x", texts.MaxBytes),
		strings.Repeat("x", texts.MaxBytes+1):       strings.Repeat("x", texts.MaxBytes) + "...",
		"x" + strings.Repeat("ä", texts.MaxBytes):   "x" + strings.Repeat("ä", texts.MaxBytes/2-1) + "...",
		strings.Repeat("\x80", 10_000):              "\uFFFD",
		strings.Repeat("a\xff", 10_000):             strings.Repeat("a\uFFFD", texts.MaxBytes/4) + "...",
		strings.Repeat("x", texts.MaxBytes-1) + "😀": strings.Repeat("x", texts.MaxBytes-1) + "...",
	} {
		require.Equal(t, want, texts.ErrorText(errors.New(text)))
	}
}

// verboseError implements every interface through which a log handler could print more than the Error text.
type verboseError struct{ text string }

func (e verboseError) Error() string              { return e.text }
func (e verboseError) Unwrap() error              { return io.EOF }
func (e verboseError) Format(s fmt.State, _ rune) { _, _ = io.WriteString(s, "a stack") }
func (e verboseError) MarshalJSON() ([]byte, error) {
	return json.Marshal(map[string]string{"not": "text"})
}
func (e verboseError) LogValue() slog.Value { return slog.GroupValue(slog.String("not", "text")) }

func TestLogAttributesAreTruncated(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", 100_000)
	for name, handler := range map[string]func(io.Writer, *slog.HandlerOptions) slog.Handler{
		"text": func(w io.Writer, o *slog.HandlerOptions) slog.Handler { return slog.NewTextHandler(w, o) },
		"json": func(w io.Writer, o *slog.HandlerOptions) slog.Handler { return slog.NewJSONHandler(w, o) },
	} {
		var out bytes.Buffer
		logger := texts.TruncatingLogger(slog.New(handler(&out, &slog.HandlerOptions{AddSource: true})).With("service", "billing"))
		logger.Info("said", "error", verboseError{long}, "execution", long, "n", 5)
		line := out.String()
		require.Less(t, len(line), 3*texts.MaxBytes, name)
		require.Equal(t, 2, strings.Count(line, strings.Repeat("x", texts.MaxBytes)+"..."), name)
		require.NotContains(t, line, "stack", name)
		require.Contains(t, line, "texts_test.go", name)
		require.Contains(t, line, "billing", name)
		out.Reset()
		logger.Debug("not asked for")
		logger.Error("panicked", texts.StackKey, long)
		require.Contains(t, out.String(), long, name)
		require.NotContains(t, out.String(), "not asked for", name)
	}
}

// unwrappingHandler records whether a logged error wraps io.EOF. Error reporters inspect errors in this way.
type unwrappingHandler struct {
	slog.Handler
	found *bool
}

func (l unwrappingHandler) Handle(_ context.Context, line slog.Record) error {
	line.Attrs(func(a slog.Attr) bool {
		err, isError := a.Value.Any().(error)
		*l.found = isError && errors.Is(err, io.EOF)
		return true
	})
	return nil
}

func TestLoggedErrorCanBeUnwrapped(t *testing.T) {
	t.Parallel()
	found := false
	texts.TruncatingLogger(slog.New(unwrappingHandler{slog.NewTextHandler(io.Discard, nil), &found})).Warn("said", "error", fmt.Errorf("wrapped: %w", verboseError{"end"}))
	require.True(t, found)
}

func TestRateLimitedDropsRepeatedMessages(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	handler := texts.RateLimited(slog.New(slog.NewTextHandler(&out, nil))).Handler()
	logAt := func(at time.Time, message string) string {
		out.Reset()
		require.NoError(t, handler.Handle(t.Context(), slog.NewRecord(at, slog.LevelInfo, message, 0)))
		return out.String()
	}
	start := time.Now()
	for i := range 1000 {
		require.Equal(t, i < 10, logAt(start, "failed") != "")
	}
	require.Contains(t, logAt(start, "another"), "another")
	require.Empty(t, logAt(start.Add(time.Minute-1), "failed"))
	require.Contains(t, logAt(start.Add(time.Minute), "failed"), "left_out=991")
	require.NotContains(t, logAt(start.Add(time.Minute), "failed"), "left_out")
}
