package flow

import (
	"context"
	"math"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file handles a signal from SignalWithStart that arrives just before its run ends. The commit that finishes the run also replaces
// it, as SignalWithStart would have done just after the end.

// signalsThatWouldLoop returns the highest signal number that must not make r start over, or 0 if any unread signal may. There is one
// result for a function that has returned, and one for a function that has failed.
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

// finishOrStartOver finishes r, and returns the finished run. If unread signals need a new run, it then makes r that run.
func (a *activation) finishOrStartOver(ctx context.Context, r *run, ch *mongostore.Changes, o outcome) (*run, error) {
	input, opts, areKnown := r.firstArguments()
	signals := a.signalsOfNextRun(r, o.status)
	r.Signals = r.Signals[:len(r.Signals)-len(signals)]
	if a.applyFinalStatus(r, ch, o); len(signals) == 0 {
		return r, nil
	}
	finished, fresh := *r, a.newRun(r.DefinitionID, r.ID, input)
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

// firstArguments returns the input and the options with which r began. An earlier release does not record them when it continues or
// replaces a run. The results are then the latest ones, and areKnown is false.
func (r *run) firstArguments() (input payload, opts runformat.FirstOptions, areKnown bool) {
	switch {
	case r.FirstOptions.ValidIn != r.Generation:
		isFirstGeneration := r.Restarts == 0 && !r.StartedAt.IsZero() // the release that lacks StartedAt does not count Restarts either
		return r.Input, runformat.FirstOptions{Labels: r.Labels, Timeout: r.Timeout}, isFirstGeneration
	case r.FirstInput.JSON == "" && r.FirstInput.Binary == nil:
		return r.Input, r.FirstOptions, true
	}
	return r.FirstInput, r.FirstOptions, true
}

// keepFirstArguments passes firstArguments on to the next generation. Children and schedules never start over, so they save the space.
func (r *run) keepFirstArguments(next bson.ObjectID) {
	input, opts, areKnown := r.firstArguments()
	if opts.ValidIn = next; !areKnown || r.ParentID != "" || runformat.IsSchedule(r.ID, r.DefinitionID) {
		input, opts = payload{}, runformat.FirstOptions{}
	}
	r.FirstInput, r.FirstOptions = input, opts
}
