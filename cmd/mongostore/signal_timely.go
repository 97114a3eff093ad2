package main

import (
	"context"
	"encoding/json"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// timelySignalChange returns the change of `signal -timely`.
func (a *app) timelySignalChange(name, key string, payload json.RawMessage) runChange {
	tokensByRun := map[string]string{}
	return runChange{
		effectDescription: "get the signal " + shellQuoteID(name) + " as timely",
		check: func(ctx context.Context, x *executionBackend, run *mongostore.Inspection) error {
			id := run.Summary.ID
			isRepeat, err := x.runQueries().HasHadSignal(ctx, id, name, key)
			if err != nil {
				return err
			}
			repeated := a.nameItem(id) + " has already had a signal with the key " + shellQuoteID(key)
			plan, refusal := runquery.PlanSupply(id, decodeState(run), name, a.now())
			switch {
			case isRepeat && refusal == nil:
				return cannotChange(repeated+", but its wait is still held", "use another -key")
			case isRepeat:
				return needsNoChange(repeated, "")
			case !run.Summary.FinishedAt.IsZero():
				return checkUnfinished(ctx, x, run)
			case refusal != nil:
				return skipIfRefused(refusal, "see "+a.suggest("show", id))
			}
			tokensByRun[id] = plan.Token
			for _, note := range plan.Notes {
				a.logf("%s: %s", a.nameItem(id), note)
			}
			a.warnOfExpiredAncestors(ctx, run)
			return a.checkNewSignalKey(key)
		},
		perform: func(ctx context.Context, e *flow.Engine, id string) error {
			return skipIfRefused(runquery.SignalsOf(e).Supply(ctx, id, name, payload, key, tokensByRun[id]), "see "+a.suggest("show", id))
		},
	}
}

// checkNotLate refuses a signal that the run's held wait would ignore. For a paused run it only warns, because backdate may follow.
func (a *app) checkNotLate(run *mongostore.Inspection, name string) error {
	if !decodeState(run).IsLateForHeldWait(name, a.now()) {
		return nil
	}
	problem := "the held wait of " + a.nameItem(run.Summary.ID) + " would ignore the signal, because it has expired or the run is cancelled"
	if run.Summary.PausedAt.IsZero() {
		return cannotChange(problem, "add -timely to supply the signal as if it had come in time")
	}
	a.logf("%s, so a new signal is late unless you backdate it, or send it with -timely", problem)
	return nil
}
