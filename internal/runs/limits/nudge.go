package limits

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const minNudgeInterval = 20 * time.Millisecond

// nudger sends nudges, which are requests for a pass, in the background, and combines those for the same limit. A nudge goes to a Server of
// this process if possible, and otherwise to the database. A lost nudge only delays tickets until a Server next polls. A nudger is safe for
// concurrent use.
type nudger struct {
	sendNudge func(limit string) // makes the limit's timer due in the database, so that a Server starts a pass

	mu            sync.Mutex
	stateByLimit  map[string]*nudgeState
	sendListeners map[chan struct{}]bool // each channel is signalled after each call of sendNudge
	runningTasks  map[*delayedTask]bool
	directPassers []*directPasser // one for each Server of this process whose Run is in progress
}

type nudgeState struct {
	latestSend        *delayedTask // the most recent task for sending a nudge to this limit; it may have ended
	isSendPending     bool         // latestSend has not sent its nudge yet, so a new nudge needs no task of its own
	released          []holder     // the holders whose tickets this process has removed since the last call of takeReleased
	lastSentAt        time.Time
	interceptedNudges chan struct{} // receives the nudges while this process performs the limit's passes; otherwise nil

	directPassesResumeAt time.Time // until then, nudges are stored
}

// delayedTask is a goroutine that sends a nudge after a delay.
type delayedTask struct {
	skipDelay context.CancelFunc // makes the task send its nudge without waiting for the delay to end
	done      chan struct{}
}

func (n *nudger) stateOfLimitLocked(limit string) *nudgeState {
	if n.stateByLimit[limit] == nil {
		n.stateByLimit = setInMap(n.stateByLimit, limit, &nudgeState{})
	}
	return n.stateByLimit[limit]
}

// NudgeForChanges compares the tickets of a run before and after a change, and nudges each limit whose tickets differ. It also remembers
// each removed ticket that had a slot, for takeReleased.
func (n *nudger) NudgeForChanges(run string, version int64, before, after []runformat.IssuedTicket) {
	isChanged := map[runformat.IssuedTicket]bool{}
	isKept := map[string]bool{}
	for _, t := range after {
		isChanged[t] = true
		isKept[t.ID] = true
	}
	n.mu.Lock()
	for _, t := range before {
		isChanged[t] = !isChanged[t]
		s := n.stateOfLimitLocked(t.Limit)
		if !t.IsWaiting() && !isKept[t.ID] {
			s.released = append(s.released, holder{Ticket: t.ID, Run: run, Key: t.Key, Version: version})
		}
	}
	n.mu.Unlock()
	isNudged := map[string]bool{}
	for t, ok := range isChanged {
		if ok && !isNudged[t.Limit] {
			isNudged[t.Limit] = true
			n.Nudge(t.Limit)
		}
	}
}

// takeReleased returns the holders that NudgeForChanges has noted since the last call.
func (n *nudger) takeReleased(limit string) (released []holder) {
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.stateOfLimitLocked(limit)
	released = s.released
	s.released = nil
	return released
}

// restoreReleased undoes takeReleased, for a pass that may not have freed the slots of these holders.
func (n *nudger) restoreReleased(limit string, released []holder) {
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.stateOfLimitLocked(limit)
	s.released = append(s.released, released...)
}

// Nudge asks for a pass of the limit. It never blocks.
func (n *nudger) Nudge(limit string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	s := n.stateOfLimitLocked(limit)
	if s.interceptedNudges != nil {
		wait.TrySend(s.interceptedNudges, struct{}{})
		return
	}
	if n.tryStartDirectPassLocked(limit, s) {
		return
	}
	previous := s.latestSend
	if !s.isSendPending {
		s.isSendPending = true
		s.latestSend = n.startTaskLocked(func(delayCtx context.Context) { n.sendAfterPrevious(delayCtx, previous, limit, s) })
	}
}

func (n *nudger) sendAfterPrevious(delayCtx context.Context, previous *delayedTask, limit string, s *nudgeState) {
	if previous != nil {
		<-previous.done
		wait.For(delayCtx, time.Until(s.lastSentAt.Add(minNudgeInterval)))
	}
	n.mu.Lock()
	s.isSendPending = false
	s.lastSentAt = time.Now()
	n.mu.Unlock()
	n.sendNudge(limit)
	n.mu.Lock()
	defer n.mu.Unlock()
	for sent := range n.sendListeners {
		wait.TrySend(sent, struct{}{})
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

// Flush sends all pending nudges without their usual delay, and waits until they are sent or ctx ends. It does not wait for nudges that are
// requested after the call.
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

// interceptNudges delivers this process's nudges for a limit to the returned channel instead of the database, until stop is called. If a
// nudge is still in the channel, stop repeats that nudge. Otherwise the nudge would be lost, and waiting tickets would get no
// pass until a Server next polls.
func (n *nudger) interceptNudges(limit string) (nudged <-chan struct{}, stop func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.interceptNudgesLocked(limit)
}

func (n *nudger) interceptNudgesLocked(limit string) (nudged <-chan struct{}, stop func()) {
	own := make(chan struct{}, maxAdmissionsPerPass)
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

// listenForSends signals the channel sent after each nudge that is sent to the database, until stop is called.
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
