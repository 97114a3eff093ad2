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

// runWaiter is a call of Result or Ask. If this engine commits the awaited change, the waiter receives the run. Otherwise it reads the run
// when another engine announces an outcome. It also polls, because notifications can be lost.
type runWaiter struct {
	runID     string
	isAwaited func(*run) bool
	committed chan *run
	announced chan struct{}
}

type runWaiters struct {
	mu   sync.Mutex
	byID map[string][]*runWaiter
}

func (e *Engine) registerWaiter(id string, isAwaited func(*run) bool) (w *runWaiter, unregister func()) {
	w = &runWaiter{runID: id, isAwaited: isAwaited, committed: make(chan *run, 1), announced: make(chan struct{}, 1)}
	stopWatching := e.notifications.WatchOutcomes(id, func() { wait.TrySend(w.announced, struct{}{}) })
	all := &e.waiters
	all.mu.Lock()
	defer all.mu.Unlock()
	all.byID = withKey(all.byID, id, append(all.byID[id], w))
	return w, func() {
		stopWatching()
		all.mu.Lock()
		defer all.mu.Unlock()
		all.byID[id] = slices.DeleteFunc(all.byID[id], func(other *runWaiter) bool { return other == w })
		if len(all.byID[id]) == 0 {
			delete(all.byID, id)
		}
	}
}

// notify passes r to its waiters without copying it, so the caller must not change r afterwards. It returns their number.
func (all *runWaiters) notify(r *run) (served int) {
	all.mu.Lock()
	defer all.mu.Unlock()
	for _, w := range all.byID[r.ID] {
		if w.isAwaited(r) {
			wait.TrySend(w.committed, r)
			served++
		}
	}
	return served
}

// announceReplies passes a committed run that has not finished to the callers of Ask. Other processes are notified unless this one has a
// caller for each new reply.
func (e *Engine) announceReplies(before, r *run) {
	served := e.waiters.notify(r)
	if len(before.Requests) > 0 && len(before.UnansweredRequests())-len(r.UnansweredRequests()) > served {
		e.notifications.NotifyOfOutcome(r.ID)
	}
}

const (
	minResponseTime       = 2 * time.Millisecond // no run finishes or replies sooner after a write
	minResultPollInterval = 20 * time.Millisecond
	maxResultPollInterval = time.Second
)

// await returns the first version of w's run for which isOver reports true. writtenAt is when this engine stored the run or the request,
// or zero. Just after that write, a read would find nothing new.
func (e *Engine) await(
	ctx context.Context, w *runWaiter, writtenAt time.Time, load func() (*run, error), isOver func(*run) bool,
) (*run, error) {
	began := time.Now()
	poll := time.NewTimer(0)
	defer poll.Stop()
	var release func()
	listen := sync.OnceFunc(func() { release = e.notifications.KeepListening() })
	defer func() {
		if release != nil {
			release()
		}
	}()
	if began.Sub(writtenAt) < minResponseTime { // otherwise the run may be over, and one read needs no listener
		listen()
		poll.Reset(time.Until(nextPollTime(began, 0)))
	}
	var backoff mongox.Backoff
	for lastProblem := ""; ; {
		var r *run
		var err error
		select {
		case <-ctx.Done():
			return nil, wait.WithLastProblem(ctx.Err(), lastProblem)
		case r = <-w.committed:
		case <-w.announced:
			r, err = load()
		case <-poll.C:
			// While this engine executes the run, it notifies w. Poll after a second anyway, in case the activation has stalled.
			_, isHere := e.activationsByRunID.Load(w.runID)
			if !isHere || time.Since(writtenAt) >= maxResultPollInterval {
				r, err = load()
			}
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
		listen()
		poll.Reset(backoff.Delay(err, e.pollDelay(began, err)))
	}
}

// pollDelay returns the time until the next read of a wait that began at the given time. readErr is the error of the latest read.
func (e *Engine) pollDelay(began time.Time, readErr error) time.Duration {
	now := time.Now()
	if readErr == nil && e.notifications.AreNotificationsPrompt() {
		return now.Add(e.fallbackPollInterval).Truncate(e.fallbackPollInterval).Sub(now) // concurrent waiters then share one read
	}
	return nextPollTime(now, now.Sub(began)).Sub(now)
}

// nextPollTime returns the time of the next poll without notifications: now plus about a tenth of the time waited. It rounds that time, so
// that concurrent waiters poll at the same moment and share one read.
func nextPollTime(now time.Time, waited time.Duration) time.Time {
	interval := min(max(waited/10, minResultPollInterval), maxResultPollInterval)
	unit := maxResultPollInterval
	for unit > interval {
		unit /= 2
	}
	return now.Add(now.Add(interval).Round(max(unit, minResultPollInterval)).Sub(now)) // Round drops the monotonic clock reading
}

type sharedLoad struct {
	done chan struct{} // closed once the other fields are set
	run  run
	err  error
}

// loadShared loads a run, and shares that load with concurrent callers. Otherwise each of 1,000 callers of Ask would decode all 1,000
// requests at each reply. It does not use a load that was already in flight, which may lack the reply that has just been announced.
func (e *Engine) loadShared(ctx context.Context, id string) (*run, error) {
	earlier, isInFlight := e.loadsByRunID.Load(id)
	if isInFlight {
		err := earlier.(*sharedLoad).wait(ctx)
		if err != nil {
			return nil, err
		}
	}
	stored, isInFlight := e.loadsByRunID.LoadOrStore(id, &sharedLoad{done: make(chan struct{})})
	load := stored.(*sharedLoad)
	if !isInFlight {
		go func() {
			ctx := context.WithoutCancel(ctx)
			load.err = e.confirmIfEnded(ctx, id, func() error { return e.runs.Load(ctx, id, &load.run) })
			e.loadsByRunID.Delete(id)
			close(load.done)
		}()
	}
	err := load.wait(ctx)
	if err != nil {
		return nil, err
	}
	return &load.run, load.err
}

func (l *sharedLoad) wait(ctx context.Context) error {
	select {
	case <-l.done:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
