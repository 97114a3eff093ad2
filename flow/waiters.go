package flow

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
)

// runWaiter is a call of Result or Ask. It polls its run, and also receives the run if this engine commits the awaited change.
type runWaiter struct {
	runID     string
	isAwaited func(*run) bool
	committed chan *run
	sendTurn  chan struct{} // shared by the waiters of a run; it holds a value while one of them sends a request
}

type runWaiters struct {
	mu   sync.Mutex
	byID map[string][]*runWaiter
}

func (all *runWaiters) register(id string, isAwaited func(*run) bool) (w *runWaiter, unregister func()) {
	w = &runWaiter{runID: id, isAwaited: isAwaited, committed: make(chan *run, 1), sendTurn: make(chan struct{}, 1)}
	all.mu.Lock()
	defer all.mu.Unlock()
	all.byID = withKey(all.byID, id, append(all.byID[id], w))
	w.sendTurn = all.byID[id][0].sendTurn
	return w, func() {
		all.mu.Lock()
		defer all.mu.Unlock()
		if all.byID[id] = slices.DeleteFunc(all.byID[id], func(other *runWaiter) bool { return other == w }); len(all.byID[id]) == 0 {
			delete(all.byID, id)
		}
	}
}

func (all *runWaiters) countRuns() int {
	all.mu.Lock()
	defer all.mu.Unlock()
	return len(all.byID)
}

// notify passes r to its waiters without copying it, so the caller must not change r afterwards.
func (all *runWaiters) notify(r *run) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, w := range all.byID[r.ID] {
		if w.isAwaited(r) {
			wait.TrySend(w.committed, r)
		}
	}
}

const (
	minResultPollInterval = 20 * time.Millisecond
	maxResultPollInterval = time.Second

	// A worker in another process often responds within earlyPollPeriod of Start or Ask, but hardly within two early intervals.
	// The intervals are multiplied by the number of awaited runs, so that a busy engine polls no more often.
	earlyPollPeriod         = 50 * time.Millisecond
	earlyResultPollInterval = 4 * time.Millisecond
	earlyReplyPollInterval  = 2 * time.Millisecond // a reply needs fewer writes than a run
)

// await returns the first version of w's run for which isOver reports true. writtenAt is when this engine stored the run or the request.
func (e *Engine) await(
	ctx context.Context, w *runWaiter, writtenAt time.Time, earlyInterval time.Duration, load func() (*run, error), isOver func(*run) bool,
) (*run, error) {
	began, poll := time.Now(), time.NewTimer(0)
	nextPollAfter := func(now time.Time) time.Time {
		return nextPollTime(now, now.Sub(began), shortestPollInterval(now.Sub(writtenAt), earlyInterval, e.waiters.countRuns()))
	}
	if earliest := writtenAt.Add(2 * earlyInterval); earliest.After(began) {
		poll.Reset(time.Until(nextPollAfter(earliest)))
	}
	defer poll.Stop()
	var backoff mongox.Backoff
	for lastProblem := ""; ; {
		var r *run
		var err error
		select {
		case <-ctx.Done():
			return nil, wait.WithLastProblem(ctx.Err(), lastProblem)
		case r = <-w.committed:
		case <-poll.C:
			// While this engine executes the run, it notifies w. Poll after a second anyway, in case the activation has stalled.
			if _, isHere := e.activationsByRunID.Load(w.runID); !isHere || time.Since(writtenAt) >= maxResultPollInterval {
				r, err = load()
			}
			poll.Reset(backoff.Delay(err, time.Until(nextPollAfter(time.Now()))))
		}
		switch {
		case runlog.IsFinalReadError(err):
			return nil, err
		case r == nil, ctx.Err() != nil && err != nil:
		case err != nil:
			lastProblem = err.Error()
		case isOver(r):
			return r, nil
		default:
			lastProblem = r.Outcome
		}
	}
}

func shortestPollInterval(sinceWrite, earlyInterval time.Duration, awaitedRuns int) time.Duration {
	if sinceWrite < earlyPollPeriod {
		return min(time.Duration(awaitedRuns)*earlyInterval, minResultPollInterval)
	}
	return minResultPollInterval
}

// nextPollTime returns the time of the next poll: now plus about a tenth of the time waited. It rounds that time, so that concurrent
// waiters poll at the same moment and share one read. Callers that start another run after each result then also start together, so the
// writes of those runs can be batched too.
func nextPollTime(now time.Time, waited, shortest time.Duration) time.Time {
	interval := min(max(waited/10, shortest), maxResultPollInterval)
	unit := maxResultPollInterval
	for unit > interval {
		unit /= 2
	}
	return now.Add(now.Add(interval).Round(max(unit, shortest)).Sub(now)) // Round drops the reading of the monotonic clock
}

type sharedLoad struct {
	done chan struct{} // closed once the other fields are set
	run  run
	err  error
}

// loadShared loads a run, or joins a load in flight. Otherwise each of 1,000 callers of Ask would decode all 1,000 requests at each poll.
func (e *Engine) loadShared(ctx context.Context, id string) (*run, error) {
	stored, isInFlight := e.loadsByRunID.LoadOrStore(id, &sharedLoad{done: make(chan struct{})})
	load := stored.(*sharedLoad)
	if !isInFlight {
		go func() {
			load.err = e.runs.Load(context.WithoutCancel(ctx), id, &load.run)
			e.loadsByRunID.Delete(id)
			close(load.done)
		}()
	}
	select {
	case <-load.done:
		return &load.run, load.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func validateWaitForRun(ctx context.Context, id string) (context.Context, error) {
	if ctx.Value(stepContextKey{}) != nil {
		return nil, invalid("ctx", "belongs to a step, which must not wait for a run; use RunChild or Signal")
	}
	return validateIDAndContext(ctx, id)
}
