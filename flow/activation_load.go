package flow

import (
	"maps"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runlog"
)

// loadRun sets the activation's event and its initial run.
func (a *activation) loadRun(event mongostore.OutboxEntry) error {
	a.event, a.initial = event, new(run)
	v := &a.view
	var isHandedOver bool
	if v.readAt, v.readAtSystemTime, isHandedOver = a.leases.LoadHandedOver(a.ctx, event.ExecutionID, a.initial); !isHandedOver {
		v.readAt, v.readAtSystemTime = a.now(), time.Now()
		return a.runs.Load(a.ctx, event.ExecutionID, a.initial) // Update could use a cached snapshot of unknown age
	}
	if a.initial.isFirstDue() { // the run became due with this lease, so it has no checkpoints
		a.history = &runlog.History{ID: a.initial.generationID()}
	}
	return nil
}

// isFirstDue reports whether r is as the commit that emitted its first event has left it: Start's, or the admission after that.
func (r *run) isFirstDue() bool {
	return r.Version == 1 || r.Version == 2 && r.Ticket.Limit != "" && r.Wakeups == 1
}

// loadState reads the checkpoints and restores the state of the calls. It reads them even on the event's first attempt,
// because earlier releases reset the attempt count during a shutdown.
func (a *activation) loadState() (err error) {
	if a.history == nil {
		if a.history, err = a.checkpoints.ReadHistory(a.ctx, a.id, a.histories.Take(a.id)); err != nil {
			return err
		}
	}
	if isNew := a.initial.isFirstDue() && a.beganClean && a.history.Count() == 0; !isNew {
		a.view.predatesHistory = true
	}
	a.restoreCalls()
	return nil
}

func (a *activation) restoreCalls() {
	a.calls, a.labels = map[string]callState{}, maps.Clone(a.initial.Labels)
	for name, call := range a.initial.Calls {
		if call.Pending = false; a.history.Get(name) == nil && call.Select == "" { // a Select adds its sources again
			a.calls[name] = call
		}
	}
	a.failedAttempts = a.initial.FailedAttempts
	a.stream = a.streams.NewWriter(streamHost{a}, a.id, a.initial.Stream, a.began, a.beganClean)
	a.position, a.lastSeq = newPosition(a.calls, a.history.Count()), a.history.LastSeq
}

// confirmHistory must precede every effect. A run is deleted before its checkpoints, so if the run still exists, loadState has
// missed no checkpoint. An activation that only passes waits saves this read.
func (c *Context) confirmHistory() {
	v := &c.activation.view
	var err error
	v.mu.Lock()
	if v.predatesHistory {
		_, err = c.activation.refreshLocked()
	}
	v.mu.Unlock()
	c.stopIf(err)
}
