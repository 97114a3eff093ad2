package mongotest

import (
	"bytes"
	"strings"
	"sync"
)

// LogBuffer collects a log or a program's output. It is safe for concurrent use, and its zero value is ready to use.
type LogBuffer struct {
	// OnWrite, if set, receives the whole text after each write. It must not call the buffer's methods.
	OnWrite func(all string)

	mu   sync.Mutex
	text bytes.Buffer
}

// Write appends p to the text.
func (b *LogBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.text.Write(p)
	if b.OnWrite != nil {
		b.OnWrite(b.text.String())
	}
	return len(p), nil
}

// String returns the text.
func (b *LogBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// LineCount returns the number of complete lines.
func (b *LogBuffer) LineCount() int { return strings.Count(b.String(), "\n") }

// Reset empties the buffer.
func (b *LogBuffer) Reset() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.text.Reset()
}
