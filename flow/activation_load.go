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
	if a.initial.isAtFirstWakeEvent() { // the run became due with this lease, so it has no checkpoints
		a.history = &runlog.History{ID: a.initial.generationID()}
	}
	return nil
}

// isAtFirstWakeEvent reports whether r is as the commit that emitted its first event has left it: Start's, or the admission after that.
func (r *run) isAtFirstWakeEvent() bool {
	return r.Version == 1 || r.Version == 2 && r.Ticket.Limit != "" && r.Wakeups == 1
}

// loadState reads the checkpoints and restores the state of the calls. It reads them even on the event's first attempt,
// because earlier releases reset the attempt count during a shutdown.
func (a *activation) loadState() (err error) {
	if a.history == nil {
		if a.history, err = a.checkpoints.ReadHistory(a.ctx, a.generationID(), a.histories.Take(a.generationID())); err != nil {
			return err
		}
	}
	if isNew := a.initial.isAtFirstWakeEvent() && a.clean.beganClean && a.history.Count() == 0; !isNew {
		a.view.wasReadBeforeCheckpoints = true
	}
	a.restoreStateFromRun()
	return nil
}

func (a *activation) restoreStateFromRun() {
	a.labels = maps.Clone(a.initial.Labels)
	a.calls.restore(a.initial.Calls, a.history)
	a.position.restore(a.calls.byName)
	a.attempts = attemptLog{activation: a, failed: a.initial.FailedAttempts}
	a.stream = a.streams.NewWriter(streamHost{a}, a.generationID(), a.initial.Stream, a.beganAt, a.clean.beganClean)
}
