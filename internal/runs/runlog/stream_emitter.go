package runlog

import (
	"errors"
	"time"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Emitter emits the items of one call of a step's function. Readers see those items as one attempt.
type Emitter struct {
	writer        *Writer
	step          string
	isTransaction bool
	failed        int64 // if Resume has reopened the step, the Item.Attempt of its latest failure that emitted items; otherwise 0

	// Writer.mu guards these fields.
	attempt     int64 // the position of the first item; 0 until that is stored
	lastEntry   int   // the index of the emitter's last entry among all entries of the activation, from 1; 0 if it has none
	hasReturned bool
}

// BeginAttempt returns the emitter for one call of a step's function. If Resume is retrying the step, failed is the StreamAttempt of its
// stored error; otherwise it is 0.
//
// If an earlier attempt of the step may have emitted items, BeginAttempt at once queues an entry that discards them. If that waited for the
// first Emit, a new attempt that emits nothing would leave the old items valid.
func (w *Writer) BeginAttempt(step string, isTransaction bool, failed int64) *Emitter {
	em := &Emitter{writer: w, step: step, isTransaction: isTransaction, failed: failed}
	if !w.exists.Load() {
		return em
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.beganClean || failed != 0 || w.state.Unresolved[step] != 0 {
		w.addEntryLocked(logEntry{emitter: em})
	}
	return em
}

// ErrStepReturned rejects an item that is emitted after the step's function has returned.
var ErrStepReturned = errors.New("the step has returned")

// Emit adds an item to the Writer's buffer. If the buffer is full, Emit first waits for a write, unless the step's own transaction may be
// blocking that write; see ErrLogBlocked.
func (em *Emitter) Emit(data runformat.Payload) error {
	w := em.writer
	w.mu.Lock()
	defer w.mu.Unlock()
	for w.bufferedBytes >= maxBufferedBytes && !em.hasReturned && !em.mayBlockLog() {
		oldest := w.writtenCount + 1
		w.mu.Unlock()
		_ = w.flushEntries(oldest) // an error empties the buffer
		w.mu.Lock()
	}
	if em.hasReturned {
		return ErrStepReturned
	}
	w.addEntryLocked(logEntry{em, data})
	return w.err
}

func (em *Emitter) mayBlockLog() bool { return em.isTransaction && !em.writer.exists.Load() }

// ErrLogBlocked means that the step's transaction may be blocking the creation of the log. Creating the log writes to the run's document,
// which the transaction has locked if it has signalled its own run. The caller must abort and retry the transaction.
var ErrLogBlocked = errors.New("the transaction delays its own items")

// End waits until the emitter's items are stored, and returns their Item.Attempt, or 0 if there are none.
func (em *Emitter) End() (attempt int64, err error) {
	w := em.writer
	w.mu.Lock()
	em.hasReturned = true
	lastEntry := em.lastEntry
	w.mu.Unlock()
	if lastEntry == 0 {
		return 0, nil
	}
	if em.mayBlockLog() {
		written := make(chan struct{})
		go func() { _ = w.flushEntries(lastEntry); close(written) }()
		select {
		case <-written: // the call below returns the error
		case <-time.After(w.streams.Store.support.Config().OpTimeout / 2):
			if em.mayBlockLog() {
				return 0, ErrLogBlocked
			}
		}
	}
	if err = w.flushEntries(lastEntry); err != nil {
		return 0, err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	return em.attempt, nil
}
