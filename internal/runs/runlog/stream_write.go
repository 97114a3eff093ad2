package runlog

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// A former lease holder must not append to the log after the new lease holder has done so. The Writer ensures that without checking its
// lease before each insert. It inserts only at the end of the log as it knows it, and it checks its lease whenever it finds a later end.
// Once the new holder has stored a chunk, the former holder's next insert finds its position taken, and its lease check then fails.

// NewWriter returns a Writer that continues from stored, the Stream in the run's snapshot. began is when the activation began. beganClean
// means that no earlier activation can have written chunks beyond stored.End. NewWriter sends no command.
func (s *Streams) NewWriter(host Host, id GenerationID, stored runformat.Stream, began time.Time, beganClean bool) *Writer {
	w := &Writer{streams: s, host: host, id: id, beganClean: beganClean, state: stored, activeAt: began}
	w.state.Unresolved = nil
	if stored.Generation == id.Generation {
		w.state.Unresolved = maps.Clone(stored.Unresolved)
	}
	w.exists.Store(stored.Exists())
	return w
}

// LogExists reports whether the run has a log.
func (w *Writer) LogExists() bool { return w.exists.Load() }

// ApplyTo writes the log's state into a run's Stream, for the commit that ends the activation.
func (w *Writer) ApplyTo(stream *runformat.Stream) {
	if !w.exists.Load() {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	*stream = w.state
	stream.Unresolved = maps.Clone(w.state.Unresolved)
	stream.Generation = w.id.Generation
	if len(w.state.Unresolved) == 0 {
		stream.Generation = bson.NilObjectID
	}
}

func (w *Writer) logID() logID { return logID{w.state.Origin, w.id.Run} }

// writeEntries appends the entries as one chunk. The caller must hold w.sending.
func (w *Writer) writeEntries(entries []logEntry) error {
	ctx, cancel := w.host.WriteContext()
	defer cancel()
	for {
		if err := w.prepareWriteWithRetries(ctx); err != nil {
			return err
		}
		c, attempts := w.newChunk(entries)
		if len(c.items) == 0 {
			return nil
		}
		var err error
		if w.isCurrent, err = w.streams.Store.insertChunk(ctx, c); err != nil {
			return err
		}
		if w.isCurrent {
			w.noteChunk(c, attempts)
			w.streams.publish(c)
			w.trimLogIfDue(ctx)
			return nil
		}
	}
}

const defaultMaxWritePause = 30 * time.Second / 4 // a quarter of the default LeaseFor

// prepareWriteWithRetries calls prepareWrite, and retries it for insertRetryPeriod. Without the retries, a short outage such as a failover
// would fail the activation, and the step would run again.
func (w *Writer) prepareWriteWithRetries(ctx context.Context) error {
	var backoff mongox.Backoff
	began := time.Now()
	for try := 0; ; try++ {
		err := w.prepareWrite(ctx)
		if mongox.IsOverloaded(err) {
			began = time.Now()
		}
		isFinal := IsFinalReadError(err) || errors.Is(err, ErrRunEnded) || errors.Is(err, mongostore.ErrLeaseLost) || w.host.HasEnded()
		if err == nil || isFinal || time.Since(began) > insertRetryPeriod || !backoff.Wait(ctx, err, insertRetryDelay(try)) {
			return err
		}
		w.activeAt = time.Time{} // so that the next try checks the lease
	}
}

// prepareWrite creates the log or finds its end. It checks the lease if another process has written to the log, or if the lease may have
// expired, for example because the writer has been idle for long. The insert alone would not reveal an expired lease, because a new lease
// holder that has emitted nothing leaves the next position free.
func (w *Writer) prepareWrite(ctx context.Context) (err error) {
	mayBeStale := time.Since(w.activeAt) > cmp.Or(w.streams.MaxWritePause, defaultMaxWritePause) || w.host.HasEnded()
	w.activeAt = time.Now()
	if !w.exists.Load() {
		return w.createLog(ctx)
	}
	knownEnd := w.state.End
	if !w.isCurrent {
		err = w.readLogEnd(ctx)
	}
	if err == nil && (mayBeStale || w.state.End != knownEnd) {
		err = w.host.CheckLease(ctx)
	}
	return err
}

// createLog stores the log's origin in the run's snapshot. That must precede the first chunk. Otherwise a crash between the two would leave
// chunks to which the run does not refer.
func (w *Writer) createLog(ctx context.Context) error {
	if err := w.host.CommitOrigin(ctx); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.state = runformat.NewStream(w.id.Generation)
	w.isCurrent = true
	w.exists.Store(true)
	return nil
}

// readLogEnd reads the chunks after w.state.End, and updates w.state with them. Such chunks come from another process, for example one that
// crashed before it committed the run.
func (w *Writer) readLogEnd(ctx context.Context) error {
	var last []*chunk
	err := w.streams.Store.forEachChunk(ctx, w.logID(), w.state.End, withoutValues, func(c *chunk) bool {
		w.noteChunk(c, nil)
		last = []*chunk{c}
		return true
	})
	if err == nil {
		err = w.streams.Store.awaitDurable(ctx, last...)
	}
	w.isCurrent = err == nil
	return err
}

// newChunk builds the next chunk from the entries. Where a step's attempt replaces an earlier one, it first adds an item that tells readers
// to discard the earlier attempt. It also returns the Item.Attempt of each emitter that has entries.
func (w *Writer) newChunk(entries []logEntry) (*chunk, map[*Emitter]int64) {
	state := &w.state
	c := &chunk{log: w.logID(), first: state.End + 1, generation: w.id.Generation, reruns: state.Reruns}
	c.nonce = bson.NewObjectID()
	c.at = w.streams.Now()
	attempts := map[*Emitter]int64{}
	latest := map[string]int64{}
	for _, entry := range entries {
		em := entry.emitter
		attempt, isKnown := attempts[em]
		if !isKnown {
			attempt = em.attempt
		}
		earlier, isKnown := latest[em.step]
		if !isKnown {
			earlier, isKnown = state.Unresolved[em.step]
		}
		if !isKnown && !entry.hasData() {
			earlier = em.failed
		}
		if earlier != 0 && earlier != attempt {
			c.add(Item{Step: em.step, Attempt: earlier, Discard: true})
		}
		if entry.hasData() {
			attempt = cmp.Or(attempt, c.last()+1)
			c.add(Item{Step: em.step, Attempt: attempt, Data: entry.data})
		}
		attempts[em] = attempt
		latest[em.step] = attempt
	}
	return c, attempts
}

// noteChunk updates the end of the log and Stream.Unresolved for a chunk that is stored. It also gives each emitter in attempts its
// Item.Attempt.
func (w *Writer) noteChunk(c *chunk, attempts map[*Emitter]int64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for em, attempt := range attempts {
		em.attempt = attempt
	}
	w.state.End = c.last()
	if c.generation != w.id.Generation {
		return
	}
	for _, item := range c.items {
		if item.Discard {
			item.Attempt = 0
		}
		w.state.Unresolved = withKey(w.state.Unresolved, item.Step, item.Attempt)
	}
}

// trimLogIfDue deletes the log's expired chunks once an hour, one page after each write. Without it, the log of a long-running run would be
// trimmed only by the weekly full scan for orphans.
func (w *Writer) trimLogIfDue(ctx context.Context) {
	now := w.streams.Now()
	cutoff := now.Add(-w.streams.Retention)
	if w.streams.Retention < 0 || !w.state.Origin.Timestamp().Before(cutoff) || now.Sub(time.Unix(w.state.TrimmedAt, 0)) < time.Hour {
		return
	}
	more, err := w.streams.Store.trimLog(ctx, w.logID(), cutoff)
	if err != nil {
		w.streams.Logger.Warn("flow: failed to delete expired items of a stream", "run", w.id.Run, "error", err)
	}
	if err != nil || !more {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.state.TrimmedAt = now.Unix()
	}
}
