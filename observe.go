package mongostore

import (
	"time"

	"github.com/execstore/mongostore/internal/runner"
)

// What a relay reports to the log and to RelayConfig.Observe.

// gaveUp is the end of a lease that could not be handed over: it runs out by itself.
func (r *Relay) gaveUp(l *Lease, err error) {
	r.store.cfg.Logger.Warn("mongostore: a lease is given up", "execution", l.ExecutionID, "error", err)
	r.emit(RelayEvent{What: "lease_lost", Key: l.ExecutionID, Attempt: l.Attempt, Err: err})
}

func (r *Relay) claimed(l *Lease) {
	if l.crashed {
		r.log.Info("mongostore: the work of a process that died or hangs is taken over", "execution", l.ExecutionID, "attempt", l.Attempt, "since", l.stuckSince)
	}
	if r.cfg.Observe == nil {
		return
	}
	for _, e := range l.entries() {
		key, _ := keyOf(e)
		r.observe("claimed", delivery{key, e}, 0, nil)
	}
}

func (r *Relay) observe(what string, d delivery, took time.Duration, err error) {
	r.emit(RelayEvent{What: what, ID: d.entry.EntryID(), Handler: d.Kind.Name(), Key: d.execution, Attempt: d.attempt, Duration: took, Err: err})
}

// emit tells Observe, which is the user's code.
func (r *Relay) emit(event RelayEvent) {
	if r.cfg.Observe != nil {
		runner.Guarded(r.log, "RelayConfig.Observe", func() { r.cfg.Observe(event) })
	}
}
