// Package texts limits the size and rate of user-supplied text in stored documents and logs.
package texts

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"
)

// MaxBytes is the length at which Truncate cuts a string.
const MaxBytes = 4096

// Interrupted is stored as the error of an attempt whose lease an operator has revoked.
const Interrupted = "interrupted by an operator"

// ErrorText returns the truncated text of err for storing in a document, or "" if err is nil.
func ErrorText(err error) string {
	if err == nil {
		return ""
	}
	return Truncate(err.Error())
}

// Truncate returns s as valid UTF-8. If s is longer than MaxBytes, it is cut at a character boundary and
// "..." is appended.
func Truncate(s string) string {
	s = strings.ToValidUTF8(s, "\uFFFD")
	if len(s) <= MaxBytes {
		return s
	}
	return strings.ToValidUTF8(s[:MaxBytes], "") + "..."
}

// TruncatingLogger wraps l so that string and error attributes are shortened by Truncate. Logged errors can
// still be unwrapped, but print only their Error text, even if they have custom formatting. A nil l means the
// logger that slog.Default returns at the time of each record.
func TruncatingLogger(l *slog.Logger) *slog.Logger {
	if l == nil {
		l = slog.New(defaultHandler{})
	}
	return slog.New(truncatingHandler{l.Handler()})
}

// defaultHandler looks up the default logger in each call, because a program may call slog.SetDefault after it has created its stores.
type defaultHandler struct{}

func (defaultHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return slog.Default().Enabled(ctx, level)
}

func (defaultHandler) Handle(ctx context.Context, record slog.Record) error {
	return slog.Default().Handler().Handle(ctx, record)
}

func (defaultHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return slog.Default().Handler().WithAttrs(attrs)
}

func (defaultHandler) WithGroup(name string) slog.Handler {
	return slog.Default().Handler().WithGroup(name)
}

// StackKey is the key of the stack trace attribute, which is not truncated: the runtime limits its size.
const StackKey = "stack"

// truncatingHandler truncates the attributes of each log call. It skips those added by Logger.With, which
// this library does not call.
type truncatingHandler struct{ slog.Handler }

func (b truncatingHandler) Handle(ctx context.Context, record slog.Record) error {
	truncated := slog.NewRecord(record.Time, record.Level, record.Message, record.PC)
	record.Attrs(func(a slog.Attr) bool {
		truncated.AddAttrs(truncateAttr(a))
		return true
	})
	return b.Handler.Handle(ctx, truncated)
}

func truncateAttr(a slog.Attr) slog.Attr {
	if err, ok := a.Value.Any().(error); ok {
		return slog.Any(a.Key, truncatedError{err})
	}
	if a.Value.Kind() == slog.KindString && a.Key != StackKey {
		return slog.String(a.Key, Truncate(a.Value.String()))
	}
	return a
}

type truncatedError struct{ error }

func (e truncatedError) Error() string { return Truncate(e.error.Error()) }
func (e truncatedError) Unwrap() error { return e.error }

// RateLimited wraps l for messages that repeat heavily during an outage. It logs each message at most ten times a minute. The next record
// that it logs for a message has the number of dropped records in the attribute "left_out".
func RateLimited(l *slog.Logger) *slog.Logger {
	return slog.New(&rateLimitHandler{Handler: l.Handler(), windowsByMessage: map[string]*logRateLimitWindow{}})
}

const maxLogRecordsPerMinute = 10

type rateLimitHandler struct {
	slog.Handler
	mu               sync.Mutex
	windowsByMessage map[string]*logRateLimitWindow
}

// logRateLimitWindow counts the records of one log message during one minute.
type logRateLimitWindow struct {
	start                          time.Time
	writtenRecords, droppedRecords int
}

func (s *rateLimitHandler) Handle(ctx context.Context, record slog.Record) error {
	dropped, allowed := s.tryAdmitLogRecord(record)
	if !allowed {
		return nil
	}
	if dropped > 0 {
		record = record.Clone()
		record.AddAttrs(slog.Int("left_out", dropped))
	}
	return s.Handler.Handle(ctx, record)
}

// tryAdmitLogRecord reports whether a record may be logged, and how many were dropped since the last logged record.
func (s *rateLimitHandler) tryAdmitLogRecord(record slog.Record) (dropped int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := s.windowsByMessage[record.Message]
	if m == nil || record.Time.Sub(m.start) >= time.Minute {
		if m != nil {
			dropped = m.droppedRecords
		}
		m = &logRateLimitWindow{start: record.Time}
		s.windowsByMessage[record.Message] = m
	}
	if m.writtenRecords == maxLogRecordsPerMinute {
		m.droppedRecords++
		return 0, false
	}
	m.writtenRecords++
	return dropped, true
}
