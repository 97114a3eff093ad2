package harness

import (
	"fmt"
	"io"
	"os"
	"time"
)

// Screen prints a demo's output. On a terminal it overwrites one progress line; otherwise it prints a new
// progress line every plainProgressInterval.
type Screen struct {
	io.Writer
	terminal     bool
	start        time.Time
	lastProgress time.Time
}

const plainProgressInterval = 2 * time.Second

// NewScreen returns a Screen that writes to f, and detects whether f is a terminal.
func NewScreen(f *os.File) *Screen {
	s := NewPlainScreen(f)
	info, err := f.Stat()
	s.terminal = err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
	return s
}

// NewPlainScreen returns a Screen that writes to w without terminal escape codes.
func NewPlainScreen(w io.Writer) *Screen { return &Screen{Writer: w, start: time.Now()} }

// Progress updates the progress line and appends the elapsed time.
func (s *Screen) Progress(format string, args ...any) {
	text := fmt.Sprintf(format, args...) + fmt.Sprintf(" · %.0f s", time.Since(s.start).Seconds())
	switch {
	case s.terminal:
		fmt.Fprintf(s, "\r%s\x1b[K", text)
	case time.Since(s.lastProgress) >= plainProgressInterval:
		s.lastProgress = time.Now()
		fmt.Fprintln(s, text)
	}
}

// Line prints a line that is not overwritten.
func (s *Screen) Line(format string, args ...any) {
	if s.terminal {
		fmt.Fprint(s, "\r\x1b[K")
	}
	fmt.Fprintf(s, format+"\n", args...)
}
