package runlog

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Host is the activation, in package flow, on whose behalf a Writer writes. The Writer calls it to commit the run and to check its lease.
type Host interface {
	Fail(err error)
	HasEnded() bool // the activation's ctx has ended, so its lease may be lost
	WriteContext() (context.Context, context.CancelFunc)
	CheckLease(ctx context.Context) error
	CommitOrigin(ctx context.Context) error // stores runformat.NewStream of the activation's generation in the run
}

// Writer buffers the items that the steps of one activation emit, and appends them to the run's log in chunks. It has at most one insert in
// flight, and sends nothing after a write has failed.
type Writer struct {
	streams    *Streams
	host       Host
	id         GenerationID
	beganClean bool        // no earlier activation, such as a crashed one, can have written chunks beyond the snapshot's Stream.End
	exists     atomic.Bool // the log's origin has been committed in the run's snapshot

	sending   sync.Mutex // held while the log is read or written; guards the next two fields
	isCurrent bool       // the activation has created the log or read its end
	activeAt  time.Time  // when the last write began, or else the activation

	mu            sync.Mutex
	state         runformat.Stream // changed only with both mutexes held
	buffered      []logEntry       // oldest first; includes those in flight
	bufferedBytes int
	writtenCount  int
	timer         *time.Timer // writes the entries that are not in flight; nil if there are none
	err           error       // the error of the failed write, after which all entries are dropped
}

// logEntry is a buffered item, which has no position yet. An entry without data only tells readers to discard the step's earlier attempt.
type logEntry struct {
	emitter *Emitter
	data    runformat.Payload
}

func (e logEntry) hasData() bool { return e.data.JSON != "" || e.data.Binary != nil }

func (e logEntry) size() int {
	const overhead = 48 // the bytes that an item takes in a chunk, apart from its step name and its data
	return overhead + len(e.emitter.step) + len(e.data.JSON) + len(e.data.Binary)
}

const (
	streamInterval   = 50 * time.Millisecond
	maxChunkBytes    = 256 << 10
	maxBufferedBytes = 1 << 20
)

// addEntryLocked adds an entry to the buffer and schedules a write. After a failed write it drops the entry, but still sets the emitter's
// lastEntry. Emitter.End then returns the write's error, so a step whose items were lost cannot succeed.
func (w *Writer) addEntryLocked(entry logEntry) {
	entry.emitter.lastEntry = w.writtenCount + len(w.buffered) + 1
	if w.err != nil {
		return
	}
	w.buffered = append(w.buffered, entry)
	w.bufferedBytes += entry.size()
	if w.timer == nil {
		w.timer = time.AfterFunc(w.streams.untilStreamWrite(), func() { _ = w.Flush() }) // an error fails the activation
	}
	if w.bufferedBytes >= maxChunkBytes && w.bufferedBytes-entry.size() < maxChunkBytes {
		w.timer.Reset(0)
	}
}

// untilStreamWrite returns how long to buffer an item. The delay ends at the next multiple of streamInterval, so that all runs write at the
// same instants and can share commands. An engine with a fake clock sets a long WriteDelay instead, so that a test's writes do not depend
// on real time.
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

// flushEntries returns once the first count entries of the activation are durable. If a write fails, flushEntries fails the activation and
// returns the error.
func (w *Writer) flushEntries(count int) error {
	for {
		if entries, err := w.nextEntries(count); len(entries) == 0 { // done; do not wait for w.sending, which a later write may hold
			return err
		}
		w.sending.Lock()
		if entries, _ := w.nextEntries(count); len(entries) > 0 {
			err := w.writeEntries(entries)
			w.removeEntries(entries, err)
			if err != nil {
				w.host.Fail(err)
			}
		}
		w.sending.Unlock()
	}
}

// nextEntries returns the entries for the next chunk. It returns none if the first count entries are already written, or if a write has
// failed.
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
		w.buffered = nil
		w.bufferedBytes = 0
		w.err = err
	} else {
		for _, entry := range written {
			w.bufferedBytes -= entry.size()
		}
		w.buffered = slices.Delete(w.buffered, 0, len(written))
		w.writtenCount += len(written)
	}
	if len(w.buffered) == 0 && w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
}
