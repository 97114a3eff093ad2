package flow

import (
	"cmp"
	"context"
	"errors"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// SignalWithStart sends a signal as Engine.Signal does. In the same commit, it first starts the run if the ID has none, or replaces a
// finished run as StartOptions.Rerun does. Otherwise it ignores in and opts. key deduplicates both the start and the signal.
// SignalWithStart joins an open transaction in ctx, as Start does, but not one of version 1 of the MongoDB driver.
//
// If the function returns or fails while the signal is unread, the run starts over with its original input and options, and receives that
// signal and all later ones. Earlier unread signals from Engine.Signal are then dropped with a warning. Signals that the run has read are
// not delivered again, so let the steps that handle them retry. A run does not start over if that could repeat forever, or for a signal
// that was sent before Engine.Cancel or Engine.Terminate. See docs/flow/signals.md#starting-over.
//
// Returns ErrTooManySignals if the run has too many unread signals, and ErrExists if another workflow of the queue has a run with this ID.
// Returns ErrInvalid if an argument is invalid or id belongs to a child, together with ErrTooLarge as for Start and Signal.
// After ErrUnknownOutcome, repeat the call with the same key.
func (w *Workflow[In, Out]) SignalWithStart(
	ctx context.Context, id string, in In, name string, payload any, key string, opts ...StartOptions,
) (*Handle[Out], error) {
	s, err := w.engine.newSignal(id, name, payload, key)
	if err != nil {
		return nil, err
	}
	fresh, _, err := w.prepareRun(ctx, id, in, opts)
	if err != nil {
		return nil, err
	}
	s.Starts = true
	return w.startOrReplace(ctx, fresh, &s, key)
}

// startOrReplace stores the run fresh, replacing any finished run with its ID. It keeps an unfinished run with that ID instead. In either
// case, it adds the signal s if s is not nil.
func (w *Workflow[In, Out]) startOrReplace(ctx context.Context, fresh *run, s *signal, key string) (*Handle[Out], error) {
	e := w.engine
	r := new(run)
	var replaced mongostore.Header
	var inputs inputKeeper
	change := func(r *run, ch *mongostore.Changes) (err error) {
		replaced = mongostore.Header{}
		before := *r
		starts := r.Version == 0 || runformat.IsFinished(r.Status)
		switch {
		case r.Version > 0 && !r.belongsTo(fresh.DefinitionID):
			return errUnchanged
		case r.ParentID != "":
			return invalid("id", "must not belong to a child")
		case starts:
			replaced = r.Header
			err = e.replaceRun(ctx, r, ch, fresh)
		case s == nil:
			return errOtherState // a stale read may hide that the run has finished
		}
		if err == nil && s != nil {
			s.AfterCancel = r.Cancel
			err = e.addSignal(ctx, r, ch, *s)
		}
		if starts {
			r.recordLastSignalAtRestart()
		}
		if err != nil {
			return err
		}
		return inputs.keep(ctx, e.queue, &before, r)
	}
	name := cmp.Or(s, new(signal)).Name
	opts := mongostore.UpdateOptions{EventID: key, Create: true}
	err := e.confirmIfEnded(ctx, fresh.ID, func() error { return e.tryUpdateUnlessRepeated(ctx, fresh.ID, r, name, opts, change) })
	switch err = ignoreErrUnchanged(err); {
	// The signals inherited from the old run leave no space for s. Start the new run without s, so that it reads them and a retry can succeed.
	case errors.Is(err, ErrTooManySignals) && replaced.Version > 0:
		_, rerunErr := w.startOrReplace(ctx, fresh, nil, "")
		return nil, errors.Join(err, rerunErr)
	case err != nil:
		return nil, err
	case !r.belongsTo(fresh.DefinitionID):
		return nil, otherWorkflowError(r.DefinitionID, &mongostore.ConflictError{ExecutionID: r.ID, Actual: r.Version})
	}
	e.warnIfReplacedRunFailed(replaced)
	e.nudgeLimitIfQueued(ctx, r)
	return w.handleOf(r), nil
}

func (e *Engine) warnIfReplacedRunFailed(replaced mongostore.Header) {
	if replaced.Status == runformat.Failed {
		e.cfg.Logger.Warn("flow: a new run has replaced a failed one", "run", replaced.ID, "error", replaced.Outcome)
	}
}

// replaceRun overwrites r, which is finished or not stored yet, with the new run fresh. It keeps r's stream, its ended periods, and those
// unread signals that SignalWithStart has sent.
func (e *Engine) replaceRun(ctx context.Context, r *run, ch *mongostore.Changes, fresh *run) error {
	old := *r
	stream, err := e.checkpoints.ContinueLog(ctx, old.ID, old.Stream)
	if err != nil {
		return err
	}
	r.DefinitionID = fresh.DefinitionID
	r.State = fresh.State
	r.inheritWorkflows(&old)
	r.Stream = stream
	r.Requests = old.requestsAfterRerun(e.now())
	r.LastSignal = old.LastSignal
	r.Wakeups = old.Wakeups
	r.Tickets = old.Tickets
	if old.Version > 0 {
		if err := e.endPeriodByRerun(ctx, &old, fresh); err != nil {
			return err
		}
		r.Restarts = old.Restarts + 1
		r.EndedPeriods = old.EndedPeriods
		r.Orphans = old.Orphans
	}
	if slices.ContainsFunc(old.Signals, isDecodableStartSignal) {
		unread, err := e.unreadSignals(ctx, &old)
		if err != nil {
			return err
		}
		r.Signals = slices.DeleteFunc(unread, func(s signal) bool { return !isDecodableStartSignal(s) })
	}
	// If the old run was terminated, its steps may still be using slots. Let the next activation free those slots, because it begins only
	// after the steps have ended.
	r.HasOldTickets = len(old.Tickets) > 0
	if r.HasOldTickets {
		r.activate(ch)
	} else {
		r.beginOrDelay(ch, e.clock.Now())
	}
	return nil
}

func (e *Engine) endPeriodByRerun(ctx context.Context, old, fresh *run) error {
	checkpoints, err := e.checkpoints.Count(mongox.WithoutSession(ctx), old.ID, &old.GenerationState)
	old.endPeriod(runformat.EndedByRerun, fresh.Generation, checkpoints, maxKeptPeriods, e.now())
	return err
}

func (e *Engine) nudgeLimitIfQueued(ctx context.Context, r *run) {
	if r.isQueued() {
		e.nudgeLimitAfterStart(ctx, r)
	}
}

// isDecodableStartSignal reports whether SignalWithStart has sent s, and no wait has failed to decode it.
func isDecodableStartSignal(s signal) bool { return s.Starts && s.Error == "" }

// needsRestartFor reports whether the run must start over instead of finishing with s unread. A signal from before Cancel does not count.
// In an older run, such a signal can still have Starts set.
func (r *run) needsRestartFor(s signal) bool {
	return isDecodableStartSignal(s) && (!r.Cancel || r.TimedOut || s.AfterCancel)
}

// clearSignalStartFlags turns the signals from SignalWithStart into ordinary ones, so that leaving them unread does not restart the run.
func (r *run) clearSignalStartFlags() {
	r.Signals = slices.Clone(r.Signals)
	for i := range r.Signals {
		r.Signals[i].Starts = false
		r.Signals[i].AfterCancel = false
	}
}

// recordLastSignalAtRestart saves the number of the last signal from SignalWithStart as a run begins, so that signalsOfNextRun can
// recognize newer ones. It ignores later ordinary signals. Otherwise a run could read a service's reply to its failed predecessor, count
// that as progress, and start over too.
func (r *run) recordLastSignalAtRestart() {
	for _, s := range r.Signals {
		if isDecodableStartSignal(s) {
			r.SignalsBefore = s.Number
		}
	}
}

// This section handles a signal from SignalWithStart that arrives just before its run ends. The commit that finishes the run also replaces
// it, as SignalWithStart would have done just after the end.

// signalsThatWouldLoop returns the signal number up to which unread signals must not make r start over, or 0 if any unread signal may do
// so. afterFailure applies if the workflow function has failed, and afterReturn if it has ended in another way.
//
// The signals that r had at its start cause no restart if r has read no signal at all. After a failure, r must have read one of those
// initial signals, so that each restart leaves fewer of them. Otherwise a run that charges a card, reads the payment service's reply and
// fails would start over and charge forever.
func (a *activation) signalsThatWouldLoop(r *run) (afterReturn, afterFailure int64) {
	if !a.history.HasConsumedAnyUpTo(math.MaxInt64) {
		afterReturn = r.SignalsBefore
	}
	if last := max(r.SignalsBefore, r.UnreadBefore); !a.history.HasConsumedAnyUpTo(last) {
		afterFailure = last
	}
	return afterReturn, afterFailure
}

// signalsOfNextRun finds the first unread signal that makes r start over if r ends with the given status. It returns that signal and all
// later ones, or nil if there is none.
func (a *activation) signalsOfNextRun(r *run, status string) []signal {
	lastIgnored, afterFailure := a.signalsThatWouldLoop(r)
	if status == runformat.Failed {
		lastIgnored = afterFailure
	}
	for i, s := range r.Signals {
		if r.needsRestartFor(s) && s.Number > lastIgnored {
			return r.Signals[i:]
		}
	}
	return nil
}

// finishOrStartOver finishes r, and returns the finished run. If unread signals need a new run, it then overwrites r with the new run, and
// the result is a copy of r from before that.
func (a *activation) finishOrStartOver(ctx context.Context, r *run, ch *mongostore.Changes, o outcome) (*run, error) {
	input, opts, areKnown := r.firstArguments()
	workflow := r.firstWorkflow()
	signals := a.signalsOfNextRun(r, o.status)
	r.Signals = r.Signals[:len(r.Signals)-len(signals)]
	a.applyFinalStatus(r, ch, o)
	if len(signals) == 0 {
		return r, nil
	}
	finished := *r
	fresh := a.newRun(workflow, r.ID, input)
	fresh.applyOptions(StartOptions{Labels: opts.Labels, Ticket: Ticket(r.Ticket), Timeout: opts.Timeout})
	fresh.Carried = r.Carried
	if !areKnown { // do not record the latest input as the first, or the next restart would go back to it
		fresh.FirstOptions = runformat.FirstOptions{}
	}
	if err := a.replaceRun(ctx, r, ch, fresh); err != nil {
		return nil, err
	}
	r.Signals = slices.Concat(r.Signals, signals)
	r.recordLastSignalAtRestart()
	r.setCleanVersion(true)
	return &finished, nil
}

// firstArguments returns the input and the options with which r began. An older run that was continued or replaced may lack them. The
// results are then the latest ones, and areKnown is false.
func (r *run) firstArguments() (input payload, opts runformat.FirstOptions, areKnown bool) {
	switch {
	case r.FirstOptions.ValidIn != r.Generation:
		isFirstGeneration := r.Restarts == 0 && !r.StartedAt.IsZero() // a run without StartedAt has no count of Restarts either
		return r.Input, runformat.FirstOptions{Labels: r.Labels, Timeout: r.Timeout}, isFirstGeneration
	case r.FirstInput.JSON == "" && r.FirstInput.Binary == nil:
		return r.Input, r.FirstOptions, true
	}
	return r.FirstInput, r.FirstOptions, true
}

// keepFirstArguments stores the results of firstArguments in r for the next generation. For children and schedules it stores nothing,
// because they never start over.
func (r *run) keepFirstArguments(next bson.ObjectID) {
	input, opts, areKnown := r.firstArguments()
	opts.ValidIn = next
	if !areKnown || r.ParentID != "" || runformat.IsSchedule(r.ID, r.DefinitionID) {
		input = payload{}
		opts = runformat.FirstOptions{}
	}
	r.FirstInput = input
	r.FirstOptions = opts
}
