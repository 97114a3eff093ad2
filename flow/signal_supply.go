package flow

import (
	"context"
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// SupplySignal sends the signal that a held wait lacks, as if it had come in time. The wait reads it ahead of any other with that name,
// even after its deadline, a cancellation or the run's timeout. A cancellation then applies at the run's next step or wait.
//
// The same commit ends the hold. Unreadable signals are discarded as by DiscardSignals. Signals with the unexpected name stay unread, and
// no longer hold any wait. See docs/flow/signals.md#supplying-a-signal.
//
// The run needs no pause. key is as in Signal. A repeated call sends nothing, and returns nil if it has the same key, which is not empty.
//
// Returns ErrConflict if no signal holds a wait, if the run does not wait for name, or if an unreadable signal has another name. It also
// returns ErrConflict if the wait is still held although the run has had this key. Returns ErrInvalid if ctx has an open transaction.
// Otherwise it returns the errors of Signal.
func (e *Engine) SupplySignal(ctx context.Context, id, name string, payload any, key string) error {
	return engineControl{e}.Supply(ctx, id, name, payload, key, "")
}

// Supply implements runquery.Signals.
func (e engineControl) Supply(ctx context.Context, id, name string, payload any, key, token string) error {
	s, err := e.newSignal(id, name, payload, key)
	if err == nil {
		ctx, err = rejectOpenTransaction(ctx)
	}
	if err != nil {
		return err
	}
	r := new(run)
	err = e.confirmIfEnded(ctx, id, func() error {
		return e.tryUpdateUnlessRepeated(ctx, id, r, name, mongostore.UpdateOptions{EventID: key}, func(r *run, ch *mongostore.Changes) error {
			return e.applySupply(ctx, r, ch, s, token)
		})
	})
	if err != nil {
		return err
	}
	_, err = runquery.PlanSupply(id, &r.State, name, e.now())
	if err == nil { // the key has suppressed the change, which would have ended the hold
		return refuse("run %q has had a signal %q with this key, but its wait is still held; use another key", id, name)
	}
	return nil
}

func (e *Engine) applySupply(ctx context.Context, r *run, ch *mongostore.Changes, s signal, token string) error {
	if runformat.IsFinished(r.Status) {
		return r.finishedError()
	}
	plan, err := runquery.PlanSupply(r.ID, &r.State, s.Name, e.now())
	if err != nil {
		return err
	}
	if token != "" && token != plan.Token {
		return refuse("the signals of run %q have changed since the preview", r.ID)
	}
	if err := e.checkWaitsHaveNotEnded(ctx, r, plan.Waits); err != nil {
		return err
	}
	if plan.IsUnreadable {
		r.discardSignals(slices.Clone(r.Signals), plan.Holder)
	}
	for i, other := range r.Signals {
		if plan.Holds(&r.State, other) {
			r.Signals[i].Excused = true
		}
	}
	s.At = plan.At.UTC()
	s.Backdated = true
	if err := e.addSignal(ctx, r, ch, s); err != nil {
		return err
	}
	r.moveLastSignalAhead()
	r.endBlock(ch)
	return nil
}

// checkWaitsHaveNotEnded refuses if an activation has ended a wait since the run's last commit, as after a new ExpectSignals.
func (e *Engine) checkWaitsHaveNotEnded(ctx context.Context, r *run, waits []string) error {
	if r.isSuspended() {
		return nil
	}
	hasEnded, err := e.checkpoints.ReadNamed(ctx, runlog.NewHistory(r.generationID(), nil), waits)
	if err == nil && hasEnded {
		return refuse("the held wait of run %q has just ended", r.ID)
	}
	return err
}

// moveLastSignalAhead puts the newest signal before the others with its name, because a late one would hide it.
func (r *run) moveLastSignalAhead() {
	last := len(r.Signals) - 1
	s := r.Signals[last]
	first := slices.IndexFunc(r.Signals, func(other signal) bool { return other.Name == s.Name })
	r.Signals = slices.Insert(r.Signals[:last], first, s)
}
