package flow

import (
	"context"
	"sync"
	"time"
)

// sendTurns makes an engine's senders of signals and requests change each run one at a time, in the order of their arrival. Of several
// concurrent commits to a run, all but one would conflict and be repeated. Turns only save that work, and no guarantee depends on them.
type sendTurns struct {
	mu      sync.Mutex
	byRunID map[string]*sendTurn
}

type sendTurn struct {
	taken   chan struct{} // holds a value while a sender has the turn
	senders int           // the number of senders that have the turn or wait for it; sendTurns.mu guards it
}

// take calls send once the earlier senders to the run are done, and returns its error. If ctx ends first, it returns ctx's error.
//
// After maxWait, it calls send out of turn. In an outage, each sender would otherwise wait for the timeouts of all those before it.
func (all *sendTurns) take(ctx context.Context, id string, maxWait time.Duration, send func() error) error {
	turn := all.join(id)
	defer all.leave(id, turn)
	select {
	case turn.taken <- struct{}{}:
		defer func() { <-turn.taken }()
	case <-time.After(maxWait):
	case <-ctx.Done():
		return ctx.Err()
	}
	return send()
}

func (all *sendTurns) join(id string) *sendTurn {
	all.mu.Lock()
	defer all.mu.Unlock()
	if all.byRunID[id] == nil {
		all.byRunID = withKey(all.byRunID, id, &sendTurn{taken: make(chan struct{}, 1)})
	}
	all.byRunID[id].senders++
	return all.byRunID[id]
}

func (all *sendTurns) leave(id string, turn *sendTurn) {
	all.mu.Lock()
	defer all.mu.Unlock()
	turn.senders--
	if turn.senders == 0 {
		delete(all.byRunID, id)
	}
}
