package flow

import (
	"context"
	"errors"
	"sync"
)

// parentWakes lets the children of a run share the commit that wakes it. Separate commits would conflict, and be repeated many times.
//
// At most one wake of a parent is in flight. A child shares only a wake that begins after the child has stored its result. If it shared the
// wake in flight, the parent could read the results before this one was stored, and would not be woken again.
type parentWakes struct {
	mu     sync.Mutex
	latest map[generationID]*parentWake // the wake that is in flight, or that waits for the one in flight
}

type parentWake struct {
	hasBegun bool          // guarded by parentWakes.mu
	done     chan struct{} // closed once err is set
	err      error
}

// share calls wake, or waits for another caller's call that has not begun yet. It returns the error of that call.
func (all *parentWakes) share(ctx context.Context, parent generationID, wake func() error) error {
	all.mu.Lock()
	previous := all.latest[parent]
	if previous != nil && !previous.hasBegun {
		all.mu.Unlock()
		select {
		case <-previous.done:
			return previous.err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	w := &parentWake{done: make(chan struct{}), hasBegun: previous == nil, err: errWakeAborted}
	all.latest = withKey(all.latest, parent, w)
	all.mu.Unlock()
	defer all.end(parent, w)
	if previous != nil {
		<-previous.done
		all.mu.Lock()
		w.hasBegun = true
		all.mu.Unlock()
	}
	w.err = wake()
	return w.err
}

func (all *parentWakes) end(parent generationID, w *parentWake) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if close(w.done); all.latest[parent] == w {
		delete(all.latest, parent)
	}
}

// errWakeAborted is the error of a wake until its function returns. If the function panics, for example in Config.Logger, the children that
// share the wake get this error instead of assuming that the parent is awake.
var errWakeAborted = errors.New("flow: the commit that wakes the parent has panicked")
