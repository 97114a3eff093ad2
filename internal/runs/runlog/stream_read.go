package runlog

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// logReader holds the state of one call of Follow. It runs in the consumer's goroutine, so it reads only while the consumer waits for an
// item.
type logReader struct {
	*Streams
	id    string
	yield func(Item) bool
	after int64 // the argument of Follow, until seek replaces it with the last position to skip

	log          logID // its generation is zero until the run has a log
	minReruns    int64 // the reader skips a chunk whose field reruns is lower, because that chunk precedes the latest rerun
	mayBeginLate bool  // the caller accepts that the first items have expired
	isPositioned bool
	isRechecking bool  // checkPositionExists has already found once that the log lacks the caller's position
	end          int64 // the last position of the chunks that were read

	mustLoad     bool  // the run must be loaded again, for example because it may have finished
	mustRead     bool  // the reader may be far behind, so it must read on its own instead of in a shared poll
	isFinished   bool  // as of the last load
	finalEnd     int64 // the Stream.End of the finished run
	limit        int64 // the run's Stream.MaxPosition
	isSettled    bool  // the last two loads have found the run finished, at the same version
	version      int64
	missingSince time.Time // when the reader first found that the log ends before finalEnd
	loadedAt     time.Time
	activeAt     time.Time // when the reader began or last got a chunk
	isBusy       bool      // the last poll returned a chunk
}

var errStreamEnded = errors.New("the stream has ended, or its consumer has stopped")

// ErrItemsExpired is flow.ErrItemsExpired.
var ErrItemsExpired = errors.New("flow: items of the stream have expired")

// Follow implements flow.Engine.Stream. It returns nil once the stream has ended or yield has returned false.
func (s *Streams) Follow(ctx context.Context, id string, after int64, yield func(Item) bool) error {
	r := &logReader{Streams: s, id: id, yield: yield, after: after, mayBeginLate: after <= 0, mustLoad: true, activeAt: time.Now()}
	sub, unsubscribe := r.subscribe(r.id)
	defer unsubscribe()
	ctx = mongox.MarkRetried(ctx)
	var backoff mongox.Backoff
	failures := 0
	lastProblem := ""
	for {
		var err error
		switch {
		case ctx.Err() != nil:
			return wait.WithLastProblem(ctx.Err(), lastProblem)
		case r.mustLoad:
			err = r.load(ctx)
		case r.mustRead:
			err = r.read(ctx)
		default:
			err = r.await(ctx, sub)
		}
		switch {
		case err == nil:
			failures = 0
			lastProblem = ""
			backoff = mongox.Backoff{}
		case errors.Is(err, errStreamEnded):
			return nil
		case errors.Is(err, ErrItemsExpired), IsFinalReadError(err):
			return err
		case ctx.Err() == nil:
			failures++
			lastProblem = err.Error()
			if r.mustLoad || r.mustRead { // the shared poll has its own backoff
				backoff.Wait(ctx, err, min(time.Duration(failures)*2*streamInterval, maxStreamPoll))
			}
		}
	}
}

// load reads the run. The first time that the run has a log, load also calls seek to find where the reader starts.
func (r *logReader) load(ctx context.Context) error {
	var stored storedRun
	err := r.Store.runs.Load(ctx, r.id, &stored)
	// Just after an election, Load can show no run, or the finished run that a rerun has replaced. Either would end the stream.
	mayBeReplaced := r.version == 0 && runformat.IsFinished(stored.Status) || stored.Version < r.version
	if errors.Is(err, mongostore.ErrNotFound) || err == nil && mayBeReplaced {
		err = r.Store.support.LoadCurrent(ctx, r.id, &stored)
	}
	if err != nil {
		return err
	}
	if r.isPositioned && stored.Stream.Origin != r.log.Generation {
		return fmt.Errorf("%w: run %q was deleted, and its ID is used again", mongostore.ErrNotFound, r.id)
	}
	if !r.isPositioned && r.after > 0 && (r.after < stored.Stream.Base() || r.after > stored.Stream.End) {
		if exists, err := r.checkPositionExists(ctx, &stored); !exists {
			return err
		}
	}
	if !r.isPositioned && stored.Stream.Exists() {
		if err := r.seek(ctx, &stored); err != nil {
			return err
		}
	}
	r.isFinished = runformat.IsFinished(stored.Status)
	r.finalEnd = stored.Stream.End
	r.limit = stored.Stream.MaxPosition(stored.Status)
	r.isSettled = r.isFinished && stored.Version == r.version
	r.version = stored.Version
	r.mustLoad = false
	r.mustRead = r.isPositioned
	r.loadedAt = time.Now()
	if r.isFinished && !r.isPositioned {
		return errStreamEnded
	}
	return nil
}

// checkPositionExists reports whether the log has the caller's position. If it does not, the position comes from a deleted log, and the
// error is ErrItemsExpired.
//
// During a failover, however, a stale read can show a shorter or a deleted log. The first time that the position is missing,
// checkPositionExists therefore only waits for a current primary, and returns false without an error. Follow then loads the run and checks
// again.
func (r *logReader) checkPositionExists(ctx context.Context, stored *storedRun) (bool, error) {
	_, last, err := r.Store.findChunk(ctx, logID{stored.Stream.Origin, r.id}, math.MaxInt64)
	if err != nil || stored.Stream.Base() <= r.after && r.after <= last {
		return err == nil, err
	}
	if r.isRechecking {
		return false, fmt.Errorf("%w: position %d is not from the current stream of run %q", ErrItemsExpired, r.after, r.id)
	}
	_, err = r.Store.HasEnded(ctx, GenerationID{stored.Generation, r.id}, true)
	r.isRechecking = err == nil
	return false, err
}

// seek positions the reader, so that its next read begins with the chunk that has the first item to yield.
func (r *logReader) seek(ctx context.Context, stored *storedRun) error {
	log := logID{stored.Stream.Origin, stored.ID}
	after := r.after
	start := stored.Stream.Start
	switch isNewLog := !r.loadedAt.IsZero(); {
	case after <= 0 && isNewLog: // the log was created after Stream was called, so all its items are new
		after = 0
	case after < 0:
		_, last, err := r.Store.findChunk(ctx, log, math.MaxInt64)
		if err != nil {
			return err
		}
		after = max(last+after, start)
		r.minReruns = stored.Stream.Reruns
	case after == 0:
		after = start
		r.minReruns = stored.Stream.Reruns
	}
	end := stored.Stream.Base()
	if after > end {
		first, last, err := r.Store.findChunk(ctx, log, after)
		if err != nil {
			return err
		}
		end = max(end, last)
		if last > after {
			end = first - 1
		}
	}
	r.log = log
	r.after = after
	r.end = end
	r.isPositioned = true
	return nil
}

// read reads and delivers the next page of chunks with its own query, instead of a shared poll.
func (r *logReader) read(ctx context.Context) error {
	chunks, more, err := r.Store.readChunks(ctx, r.log, r.end, nil)
	if err == nil {
		err = r.Store.awaitDurable(ctx, chunks[max(len(chunks)-1, 0):]...)
	}
	if err != nil {
		return err
	}
	r.mustRead = false
	if err := r.deliver(ctx, chunks); err != nil {
		return err
	}
	switch {
	case r.end >= r.limit:
		return errStreamEnded
	case more:
		r.mustRead = true
	case r.isFinished && r.end > r.finalEnd && (!r.isSettled || len(chunks) > 0): // the run was terminated, or has been resumed since
		r.mustLoad = true
	case r.isFinished && r.end >= r.finalEnd:
		return errStreamEnded
	case r.isFinished: // the run is being deleted, or a new primary has yet to show its last chunks
		r.mustLoad = true
		r.missingSince = cmp.Or(r.missingSince, time.Now())
		if time.Since(r.missingSince) > insertRetryPeriod {
			return &mongostore.DamagedError{ExecutionID: r.id, Field: "stream", Reason: "lacks its last items"}
		}
		return fmt.Errorf("flow: the last items of run %q are missing", r.id)
	}
	return nil
}

// deliver yields the items of the chunks, except those that the consumer has already received. The chunks must be durable, and sorted by
// position.
func (r *logReader) deliver(ctx context.Context, chunks []*chunk) error {
	began := time.Now()
	for _, c := range chunks {
		if c.first <= r.end || c.first > r.limit {
			continue
		}
		if c.first-1 > max(r.end, r.after) && !r.mayBeginLate {
			return r.explainGap(ctx, c.first)
		}
		for _, item := range c.items {
			if item.Position <= r.after || c.reruns < r.minReruns {
				continue
			}
			if ctx.Err() != nil {
				return ctx.Err()
			}
			if !r.yield(item) {
				return errStreamEnded
			}
		}
		r.end = c.last()
		r.mayBeginLate = false
		r.activeAt = time.Now()
	}
	r.mustRead = r.mustRead || time.Since(began) > maxStreamPoll // a slow consumer's backlog would fill the reply of a shared poll
	return nil
}

func (r *logReader) explainGap(ctx context.Context, oldest int64) error {
	if err := r.load(ctx); err != nil { // if the gap comes from a deletion of the run, return ErrNotFound instead
		return err
	}
	return fmt.Errorf("%w: those of run %q from position %d to %d", ErrItemsExpired, r.id, max(r.end, r.after)+1, oldest-1)
}

// await waits for a chunk that this engine writes, for the end of the run in this engine, or for the next shared poll.
func (r *logReader) await(ctx context.Context, sub subscriber) error {
	request := &pollRequest{log: logID{r.log.Generation, r.id}, after: r.end}
	request.wantsRun = !r.isBusy || time.Since(r.loadedAt) > maxStreamPoll
	answered, withdraw := r.enqueue(request, time.Since(r.activeAt))
	defer withdraw()
	select {
	case <-ctx.Done():
		return nil
	case <-sub.finished:
		r.mustLoad = true
		return nil
	case c := <-sub.written:
		r.mustLoad = c.log != r.log
		if r.mustLoad {
			return nil
		}
		r.mustRead = c.first > r.end+1
		if r.mustRead {
			return nil
		}
		return r.deliver(ctx, []*chunk{c})
	case <-answered:
		return r.applyAnswer(ctx, request)
	}
}

func (r *logReader) applyAnswer(ctx context.Context, request *pollRequest) error {
	if mongox.IsOverloaded(request.err) { // separate reads would multiply the load
		return request.err
	}
	if request.err != nil || request.isIncomplete { // another run in the shared poll may be the cause, so read this run separately
		r.mustLoad = true
		return nil
	}
	if request.wantsRun {
		r.mustLoad = !request.run.exists || request.run.isFinished || request.run.origin != r.log.Generation
		r.loadedAt = time.Now()
	}
	r.isBusy = len(request.chunks) > 0
	return r.deliver(ctx, request.chunks)
}

// runSummary is the part of a run that a poll reads.
type runSummary struct {
	exists, isFinished bool
	origin             bson.ObjectID
}
