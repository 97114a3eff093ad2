package flow

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/runlog"
	"github.com/execstore/mongostore/internal/wait"
)

// runWaiter is a call of Result or Ask. It polls its run, and also receives the run if this engine commits the awaited change.
type runWaiter struct {
	isAwaited func(*run) bool
	committed chan *run
	sendTurn  chan struct{} // shared by the waiters of a run; it holds a value while one of them sends a request
}

type runWaiters struct {
	mu   sync.Mutex
	byID map[string][]*runWaiter
}

func (all *runWaiters) register(id string, isAwaited func(*run) bool) (w *runWaiter, unregister func()) {
	w = &runWaiter{isAwaited: isAwaited, committed: make(chan *run, 1), sendTurn: make(chan struct{}, 1)}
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
)

// await returns the first version of the run for which isOver reports true. It first polls minResultPollInterval after writtenAt. load may
// return a nil run in order to skip a poll.
func (w *runWaiter) await(ctx context.Context, writtenAt time.Time, load func() (*run, error), isOver func(*run) bool) (*run, error) {
	began, poll := time.Now(), time.NewTimer(minResultPollInterval-time.Since(writtenAt))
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
			r, err = load()
			poll.Reset(backoff.Delay(err, untilNextPoll(began, time.Now())))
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

// untilNextPoll returns about a tenth of the time waited. It rounds the poll's time, so that waiters load together, and share commands.
func untilNextPoll(began, now time.Time) time.Duration {
	interval := min(max(now.Sub(began)/10, minResultPollInterval), maxResultPollInterval)
	unit := maxResultPollInterval
	for unit > interval {
		unit /= 2
	}
	return max(now.Add(interval).Round(unit).Sub(now), minResultPollInterval)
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
