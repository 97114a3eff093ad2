package texts

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// TruncatingLogger wraps l so that string and error attributes are truncated as by Truncate. Errors can still
// be unwrapped, but print only their Error text, even if they have custom formatting. If l is nil, the result
// discards all records.
func Logger(l *slog.Logger) *slog.Logger {
	if l == nil {
		return slog.New(slog.DiscardHandler)
	}
	return slog.New(bounded{l.Handler()})
}

// StackKey is the key of the stack trace attribute, which is not truncated: the runtime limits its size.
const StackKey = "stack"

// truncatingHandler truncates a record's own attributes. Attributes added by Logger.With come only from the
// user, and are left unchanged.
type bounded struct{ slog.Handler }

func (b bounded) Handle(ctx context.Context, line slog.Record) error {
	short := slog.NewRecord(line.Time, line.Level, line.Message, line.PC)
	line.Attrs(func(a slog.Attr) bool {
		short.AddAttrs(clipped(a))
		return true
	})
	return b.Handler.Handle(ctx, short)
}

func clipped(a slog.Attr) slog.Attr {
	if err, ok := a.Value.Any().(error); ok {
		return slog.Any(a.Key, shortError{err})
	}
	if a.Value.Kind() == slog.KindString && a.Key != StackKey {
		return slog.String(a.Key, Clip(a.Value.String()))
	}
	return a
}

// truncatedError wraps an error and truncates its text.
type shortError struct{ error }

func (e shortError) Error() string { return Clip(e.error.Error()) }
func (e shortError) Unwrap() error { return e.error }

// RateLimited wraps l for messages that repeat heavily during an outage. It logs each message at most ten
// times a minute, and adds the number of dropped records to the next record that it logs.
func Seldom(l *slog.Logger) *slog.Logger {
	return slog.New(&seldom{Handler: l.Handler(), minutes: map[string]*minute{}})
}

const linesPerMinute = 10

type seldom struct {
	slog.Handler
	mu      sync.Mutex
	minutes map[string]*minute // keyed by log message
}

// rateWindow counts the records of one log message during one minute.
type minute struct {
	began            time.Time
	written, leftOut int
}

func (s *seldom) Handle(ctx context.Context, line slog.Record) error {
	leftOut, room := s.room(line)
	if !room {
		return nil
	}
	if leftOut > 0 {
		line = line.Clone()
		line.AddAttrs(slog.Int("left_out", leftOut))
	}
	return s.Handler.Handle(ctx, line)
}

// allow reports whether a record may be logged, and how many were dropped since the last logged record.
func (s *seldom) room(line slog.Record) (leftOut int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m := s.minutes[line.Message]
	if m == nil || line.Time.Sub(m.began) >= time.Minute {
		if m != nil {
			leftOut = m.leftOut
		}
		m = &minute{began: line.Time}
		s.minutes[line.Message] = m
	}
	if m.written == linesPerMinute {
		m.leftOut++
		return 0, false
	}
	m.written++
	return leftOut, true
}
