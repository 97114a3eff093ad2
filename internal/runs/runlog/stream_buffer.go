package runlog

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Host is the activation that a Writer writes for. Whatever commits the run or checks its lease stays in package flow.
type Host interface {
	Fail(err error)
	HasEnded() bool // the activation's ctx has ended, so its lease may be lost
	WriteContext() (context.Context, context.CancelFunc)
	CheckLease(ctx context.Context) error
	CommitOrigin(ctx context.Context) error // stores the activation's generation as the run's Stream.Origin
}

// Writer is an activation's buffer of items, and its knowledge of the log. It has at most one insert in flight, and
// sends nothing after a failure.
type Writer struct {
	streams    *Streams
	host       Host
	id         GenerationID
	beganClean bool        // no earlier activation can have written chunks that the snapshot does not cover
	exists     atomic.Bool // the run's snapshot names the log

	sending   sync.Mutex // held while the log is read or written; guards the next two fields
	isCurrent bool       // the activation has created the log or read its end
	activeAt  time.Time  // when the activation began, or last began a write

	mu            sync.Mutex
	state         runformat.Stream // changed only with both mutexes held
	buffered      []logEntry       // oldest first; includes those in flight
	bufferedBytes int
	writtenCount  int
	timer         *time.Timer // writes the entries that are not in flight; nil if there are none
	err           error       // why the buffered entries were dropped
}

// logEntry is an item that has no position yet. An entry without data only discards the step's earlier attempt.
type logEntry struct {
	emitter *Emitter
	data    runformat.Payload
}

func (e logEntry) hasData() bool { return e.data.JSON != "" || e.data.Binary != nil }

func (e logEntry) size() int {
	const overhead = 48 // of an item in a chunk
	return overhead + len(e.emitter.step) + len(e.data.JSON) + len(e.data.Binary)
}

const (
	streamInterval   = 50 * time.Millisecond
	maxChunkBytes    = 256 << 10
	maxBufferedBytes = 1 << 20
)

// addEntryLocked only numbers the entry after a failure, so that its step cannot succeed.
func (w *Writer) addEntryLocked(entry logEntry) {
	if entry.emitter.lastEntry = w.writtenCount + len(w.buffered) + 1; w.err != nil {
		return
	}
	w.buffered, w.bufferedBytes = append(w.buffered, entry), w.bufferedBytes+entry.size()
	if w.timer == nil {
		w.timer = time.AfterFunc(w.streams.untilStreamWrite(), func() { _ = w.Flush() }) // an error fails the activation
	}
	if w.bufferedBytes >= maxChunkBytes && w.bufferedBytes-entry.size() < maxChunkBytes {
		w.timer.Reset(0)
	}
}

// untilStreamWrite makes all runs write at the same instants, so that they share commands. With a custom clock, a long
// delay makes the writes of a test repeatable.
func (s *Streams) untilStreamWrite() time.Duration {
	if s.WriteDelay > 0 {
		return s.WriteDelay
	}
	return streamInterval - time.Duration(time.Now().UnixNano())%streamInterval
}

// Flush returns once the items that were emitted before the call are durable.
func (w *Writer) Flush() error {
	w.mu.Lock()
	if w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
	count := w.writtenCount + len(w.buffered)
	w.mu.Unlock()
	return w.flushEntries(count)
}

// flushEntries returns once the activation's first count entries are durable. After an error the activation has failed.
func (w *Writer) flushEntries(count int) error {
	for {
		if entries, err := w.nextEntries(count); len(entries) == 0 { // without waiting for the writes of later entries
			return err
		}
		w.sending.Lock()
		if entries, _ := w.nextEntries(count); len(entries) > 0 {
			err := w.writeEntries(entries)
			if w.removeEntries(entries, err); err != nil {
				w.host.Fail(err)
			}
		}
		w.sending.Unlock()
	}
}

// nextEntries returns the entries of the next chunk, or none if count entries are written or a write has failed.
func (w *Writer) nextEntries(count int) ([]logEntry, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.writtenCount >= count {
		return nil, nil
	}
	n := 0
	for size := 0; n < len(w.buffered) && size < maxChunkBytes; n++ {
		size += w.buffered[n].size()
	}
	return w.buffered[:n], w.err
}

func (w *Writer) removeEntries(written []logEntry, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if err != nil {
		w.buffered, w.bufferedBytes, w.err = nil, 0, err
	} else {
		for _, entry := range written {
			w.bufferedBytes -= entry.size()
		}
		w.buffered, w.writtenCount = slices.Delete(w.buffered, 0, len(written)), w.writtenCount+len(written)
	}
	if len(w.buffered) == 0 && w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
}
