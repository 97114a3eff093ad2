package flow

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/mongox"
)

// A log fences its own writers. Each inserts only at the end that it knows, and learns of a later end only while it holds the
// lease. So once a new holder has stored a chunk, every insert of a former holder finds its position taken.

// logEnd says how far a writer can rely on logWriter.state.
type logEnd struct {
	isCurrent bool      // the activation has created the log or read its end
	activeAt  time.Time // when the activation began, or last began a write
}

// loadLogState takes over the log's state from the snapshot. It sends no command.
func (a *activation) loadLogState() {
	w, stored := &a.stream, a.initial.Stream
	if w.state, w.activeAt = stored, a.began; stored.Generation == a.id.generation {
		w.state.Unresolved = maps.Clone(stored.Unresolved)
	} else {
		w.state.Unresolved = nil
	}
	w.exists.Store(a.initial.hasLog())
}

// applyLogState writes the log's state into r, for the commit that ends the activation.
func (a *activation) applyLogState(r *run) {
	w := &a.stream
	if !w.exists.Load() {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	r.Stream = w.state
	if r.Stream.Unresolved, r.Stream.Generation = maps.Clone(w.state.Unresolved), a.id.generation; len(w.state.Unresolved) == 0 {
		r.Stream.Generation = bson.NilObjectID
	}
}

func (a *activation) logID() logID { return logID{a.stream.state.Origin, a.id.run} }

// writeEntries appends the entries as one chunk. Like the functions that it calls, it needs logWriter.sending.
func (a *activation) writeEntries(entries []logEntry) error {
	w := &a.stream
	ctx, cancel := a.writeContext()
	defer cancel()
	for {
		if err := a.prepareWriteWithRetries(ctx); err != nil {
			return err
		}
		c, attempts := a.newChunk(entries)
		if len(c.items) == 0 {
			return nil
		}
		var err error
		if w.isCurrent, err = a.checkpoints.insertChunk(ctx, c); err != nil {
			return err
		}
		if w.isCurrent {
			a.noteChunk(c, attempts)
			a.readers.publish(c)
			a.trimLogIfDue(ctx)
			return nil
		}
	}
}

const defaultMaxWritePause = 30 * time.Second / 4 // of the default LeaseFor

// prepareWriteWithRetries outlasts an outage as an insert does, because a failure repeats the step.
func (a *activation) prepareWriteWithRetries(ctx context.Context) error {
	var backoff mongox.Backoff
	for try, began := 0, time.Now(); ; try++ {
		err := a.prepareWrite(ctx)
		if mongox.IsOverloaded(err) {
			began = time.Now()
		}
		isFinal := isFinalReadError(err) || errors.Is(err, errRunEnded) || errors.Is(err, mongostore.ErrLeaseLost) || a.ctx.Err() != nil
		if err == nil || isFinal || time.Since(began) > insertRetryPeriod || !backoff.Wait(ctx, err, insertRetryDelay(try)) {
			return err
		}
		a.stream.activeAt = time.Time{} // so that the next try checks the lease
	}
}

// prepareWrite creates the log or finds its end. It also checks the lease after a pause in which that may have expired, because
// a new holder that emits nothing does not fence the log.
func (a *activation) prepareWrite(ctx context.Context) (err error) {
	w := &a.stream
	mayBeStale := time.Since(w.activeAt) > cmp.Or(a.streamMaxPause, a.opts.LeaseFor/4, defaultMaxWritePause) || a.ctx.Err() != nil
	w.activeAt = time.Now()
	if !w.exists.Load() {
		return a.createLog(ctx)
	}
	knownEnd := w.state.End
	if !w.isCurrent {
		err = a.readLogEnd(ctx)
	}
	if err == nil && (mayBeStale || w.state.End != knownEnd) {
		err = a.checkLease(ctx)
	}
	return err
}

func (a *activation) checkLease(ctx context.Context) error {
	state, err := a.leases.CheckRun(ctx, a.initial)
	if err == nil && state.LeaseToken != a.event.Token {
		return mongostore.ErrLeaseLost
	}
	return err
}

// createLog commits the log's origin. Doing so before the first chunk means that no crash can leave a log that its run does not name.
func (a *activation) createLog(ctx context.Context) error {
	err := a.commitUnderLease(func(r *run) (mustCommit, resetsCrashCount bool, _ error) {
		r.Stream.Origin = a.id.generation
		return true, false, nil
	})
	if errors.Is(err, errRunEnded) || err != nil && a.isPastStopTimeout() {
		err = a.createLogLate(ctx)
	}
	if err != nil {
		return err
	}
	w := &a.stream
	w.mu.Lock()
	defer w.mu.Unlock()
	w.state.Origin, w.isCurrent = a.id.generation, true
	w.exists.Store(true)
	return nil
}

// createLogLate is for a step that outlasts Terminate or StopTimeout.
func (a *activation) createLogLate(ctx context.Context) error {
	for {
		var r run
		err := a.runs.Load(ctx, a.id.run, &r)
		if errors.Is(err, mongostore.ErrNotFound) || err == nil && r.Generation != a.id.generation {
			return errRunEnded
		}
		if err == nil {
			r.Stream.Origin = a.id.generation
			err = a.leases.CommitUnderLease(ctx, &r, a.event.Token, false)
		}
		if !errors.Is(err, mongostore.ErrConflict) {
			return err
		}
	}
}

// readLogEnd reads the chunks that the snapshot does not cover, which a crashed or former holder of the lease has written.
func (a *activation) readLogEnd(ctx context.Context) error {
	var last []*chunk
	err := a.checkpoints.forEachChunk(ctx, a.logID(), a.stream.state.End, withoutValues, func(c *chunk) bool {
		a.noteChunk(c, nil)
		last = []*chunk{c}
		return true
	})
	if err == nil {
		err = a.checkpoints.awaitDurable(ctx, last...)
	}
	a.stream.isCurrent = err == nil
	return err
}

// newChunk gives the entries their positions, and puts a discarding item before each attempt that replaces another. It also
// returns the Item.Attempt of each emitter that has entries.
func (a *activation) newChunk(entries []logEntry) (*chunk, map[*emitter]int64) {
	state := &a.stream.state
	c := &chunk{log: a.logID(), first: state.End + 1, generation: a.id.generation, reruns: state.Reruns}
	c.nonce, c.at = bson.NewObjectID(), a.now()
	attempts, latest := map[*emitter]int64{}, map[string]int64{}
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
			c.items = append(c.items, storedItem{step: em.step, attempt: earlier, discard: true})
		}
		if entry.hasData() {
			attempt = cmp.Or(attempt, c.last()+1)
			c.items = append(c.items, storedItem{step: em.step, attempt: attempt, data: entry.data})
		}
		attempts[em], latest[em.step] = attempt, attempt
	}
	return c, attempts
}

// noteChunk advances the writer's state over a stored chunk.
func (a *activation) noteChunk(c *chunk, attempts map[*emitter]int64) {
	w := &a.stream
	w.mu.Lock()
	defer w.mu.Unlock()
	for em, attempt := range attempts {
		em.attempt = attempt
	}
	if w.state.End = c.last(); c.generation != a.id.generation {
		return
	}
	for _, item := range c.items {
		if item.discard {
			item.attempt = 0
		}
		w.state.Unresolved = withKey(w.state.Unresolved, item.step, item.attempt)
	}
}

// trimLogIfDue deletes the expired chunks once an hour, one page after each write. The scan for orphans reaches an old log only weekly.
func (a *activation) trimLogIfDue(ctx context.Context) {
	w, now := &a.stream, a.now()
	cutoff := now.Add(-a.opts.Retention)
	if a.opts.Retention < 0 || !w.state.Origin.Timestamp().Before(cutoff) || now.Sub(time.Unix(w.state.TrimmedAt, 0)) < time.Hour {
		return
	}
	more, err := a.checkpoints.trimLog(ctx, a.logID(), cutoff)
	if err != nil {
		a.log.Warn("flow: failed to delete expired items of a stream", "run", a.id.run, "error", err)
	}
	if err != nil || !more {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.state.TrimmedAt = now.Unix()
	}
}
