package flow

import (
	"maps"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
)

// loadRun sets the activation's event and its initial run.
func (a *activation) loadRun(event mongostore.OutboxEntry) error {
	a.event, a.initial = event, new(run)
	v := &a.view
	var isHandedOver bool
	if v.readAt, v.readAtSystemTime, isHandedOver = a.leases.LoadHandedOver(a.ctx, event.ExecutionID, a.initial); !isHandedOver {
		v.readAt, v.readAtSystemTime = a.now(), time.Now()
		return a.runs.Load(a.ctx, event.ExecutionID, a.initial) // read from the database: the copy that Store.Update caches may predate a Cancel
	}
	if a.initial.isAtFirstWakeEvent() { // this engine has held the lease since the run first became due, so no checkpoint can exist yet
		a.history = &runlog.History{ID: a.initial.generationID()}
	}
	return nil
}

// isAtFirstWakeEvent reports whether r's latest commit emitted r's first wake event, either by creating r or by admitting its ticket.
func (r *run) isAtFirstWakeEvent() bool {
	return r.Version == 1 || r.Version == 2 && r.Ticket.Limit != "" && r.Wakeups == 1
}

// loadState reads the checkpoints and restores the state of the calls. It reads them even if event.Attempt is 1, because earlier releases
// reset that count during a shutdown. Steps may thus already have checkpoints, and would be repeated without the read.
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
	a.stream = a.streams.NewWriter(a, a.generationID(), a.initial.Stream, a.beganAt, a.clean.beganClean)
}
