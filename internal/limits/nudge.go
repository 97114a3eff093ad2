package limits

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

const (
	minNudgeInterval = 20 * time.Millisecond
	// nudgeDelayForTransaction is the time after which a caller's transaction has usually committed.
	nudgeDelayForTransaction = 100 * time.Millisecond
)

// nudger asks for passes. A nudge is only a hint: a server's poll makes up for one that is lost. It is safe for concurrent use.
type nudger struct {
	sendNudge func(limit string) // makes the limit's timer due

	mu            sync.Mutex
	stateByLimit  map[string]*nudgeState
	sendListeners map[chan struct{}]bool // signalled after each send
	runningTasks  map[*delayedTask]bool
}

type nudgeState struct {
	latestSend        *delayedTask // the latest send, which may have ended
	isSendPending     bool         // that send has not begun, so it covers a new nudge too
	lastSentAt        time.Time
	interceptedNudges chan struct{} // not nil while this process performs the limit's passes
}

// delayedTask is a goroutine of a nudger.
type delayedTask struct {
	skipDelay context.CancelFunc // ends its pause
	done      chan struct{}
}

func (n *nudger) stateOfLimitLocked(limit string) *nudgeState {
	if n.stateByLimit[limit] == nil {
		n.stateByLimit = setInMap(n.stateByLimit, limit, &nudgeState{})
	}
	return n.stateByLimit[limit]
}

// Nudge asks for a pass of the limit. It never blocks.
func (n *nudger) Nudge(limit string) { n.scheduleNudge(limit) }

// scheduleNudge returns the send that covers the nudge, or nil if it needs none.
func (n *nudger) scheduleNudge(limit string) *delayedTask {
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.stateOfLimitLocked(limit)
	if s.interceptedNudges != nil {
		trySignal(s.interceptedNudges)
		return nil
	}
	if previous := s.latestSend; !s.isSendPending {
		s.isSendPending = true
		s.latestSend = n.startTaskLocked(func(delayCtx context.Context) { n.sendAfterPrevious(delayCtx, previous, limit, s) })
	}
	return s.latestSend
}

// NudgeAfterTransaction is like Nudge, for a change that a pass cannot see until the caller's transaction commits.
func (n *nudger) NudgeAfterTransaction(limit string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.startTaskLocked(func(delayCtx context.Context) {
		wait.For(delayCtx, nudgeDelayForTransaction)
		if send := n.scheduleNudge(limit); send != nil {
			defer context.AfterFunc(delayCtx, send.skipDelay)()
			<-send.done
		}
	})
}

func (n *nudger) sendAfterPrevious(delayCtx context.Context, previous *delayedTask, limit string, s *nudgeState) {
	if previous != nil {
		<-previous.done
		wait.For(delayCtx, time.Until(s.lastSentAt.Add(minNudgeInterval)))
	}
	n.mu.Lock()
	s.isSendPending, s.lastSentAt = false, time.Now()
	n.mu.Unlock()
	n.sendNudge(limit)
	n.mu.Lock()
	defer n.mu.Unlock()
	for sent := range n.sendListeners {
		trySignal(sent)
	}
}

func (n *nudger) startTaskLocked(f func(delayCtx context.Context)) *delayedTask {
	delayCtx, skipDelay := context.WithCancel(context.Background())
	t := &delayedTask{skipDelay: skipDelay, done: make(chan struct{})}
	n.runningTasks = setInMap(n.runningTasks, t, true)
	go func() {
		defer close(t.done)
		defer skipDelay()
		f(delayCtx)
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.runningTasks, t)
	}()
	return t
}

// Flush sends the nudges that are pending now at once, and waits for them until ctx ends.
func (n *nudger) Flush(ctx context.Context) error {
	n.mu.Lock()
	tasks := slices.Collect(maps.Keys(n.runningTasks))
	n.mu.Unlock()
	for _, t := range tasks {
		t.skipDelay()
	}
	for _, t := range tasks {
		select {
		case <-t.done:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// interceptNudges delivers this process's nudges of a limit to the caller instead of the server, until stop is called. stop sends
// a nudge that the caller has not received.
func (n *nudger) interceptNudges(limit string) (nudged <-chan struct{}, stop func()) {
	own := make(chan struct{}, maxAdmissionsPerPass)
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.stateOfLimitLocked(limit)
	s.interceptedNudges = own
	return own, func() {
		n.mu.Lock()
		if s.interceptedNudges == own {
			s.interceptedNudges = nil
		}
		n.mu.Unlock()
		if len(own) > 0 {
			n.Nudge(limit)
		}
	}
}

// listenForSends signals sent after each nudge that is sent to the server, until stop is called.
func (n *nudger) listenForSends(sent chan struct{}) (stop func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.sendListeners = setInMap(n.sendListeners, sent, true)
	return func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		delete(n.sendListeners, sent)
	}
}

func trySignal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
