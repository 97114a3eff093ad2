package cron

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// execute is the workflow function of a schedule's own run. Each generation starts the run for the time Due in its input, if any, waits for
// the next time or an edit, and continues as new. The calls "step start" and "select next" are stored, so their names must not change.
func (s *Schedules) execute(c *flow.Context, input json.RawMessage) (json.RawMessage, error) {
	state, ok := runformat.ParseCronState(input)
	if !ok {
		s.support.BlockIf(c, errors.New("the input is not that of a schedule; terminate this run, and call Schedules.Set"))
	}
	if isDeleted := state.Cron == "" && !state.After.IsZero(); isDeleted {
		return nil, nil
	}
	if !state.Due.IsZero() {
		id := strings.TrimPrefix(c.RunID(), s.ownRunID(""))
		hasStarted, err := s.support.Step(c, "start", func(ctx context.Context) (bool, error) { return s.startUnlessOverlapping(ctx, id, state) })
		if errors.Is(err, flow.ErrCancelled) { // any other error comes from an operator, who has resolved the step to skip its time
			return nil, err
		}
		if hasStarted {
			state.LastRun = state.Due
		}
	}
	if err := s.support.AwaitSignal(c, "next", runformat.CronSignal, state.Next); err != nil {
		return nil, err
	}
	// The result of advance needs no checkpoint: it has no effect until ContinueAsNew has stored it.
	err := s.support.TakeSignals(c, func(unread []runformat.Signal, readAt time.Time) int {
		taken, err := advance(&state, unread, readAt, s.support.Logger().With("run", c.RunID()))
		s.support.BlockIf(c, err)
		return taken
	})
	if err != nil {
		return nil, err
	}
	return nil, flow.ContinueAsNew(toJSON(state))
}

// startUnlessOverlapping starts the run for state.Due, unless SkipOverlap is set and the previous run is unfinished. A retry starts no
// second run, because the run's ID contains its time.
func (s *Schedules) startUnlessOverlapping(ctx context.Context, id string, state runformat.CronState) (hasStarted bool, _ error) {
	if state.SkipOverlap && !state.LastRun.IsZero() {
		var previous struct{ mongostore.Header }
		switch err := s.engine.Store().Load(ctx, s.scheduledRunID(id, state.LastRun), &previous); {
		case errors.Is(err, mongostore.ErrNotFound):
		case err != nil:
			return false, err
		case !runformat.IsFinished(previous.Status):
			s.support.Logger().Warn("flow: a scheduled time is skipped because the previous run has not finished",
				"run", s.ownRunID(id), "time", state.Due, "previous", previous.ID)
			return false, nil
		}
	}
	return true, s.startRun(ctx, id, state.Due)
}

// advance applies the edits in signals until it meets a time that needs a run, which becomes state.Due. It returns the number of signals
// that it has applied. The slice signals must contain all edits that were stored before the time in the argument now.
func advance(state *runformat.CronState, signals []runformat.Signal, now time.Time, log *slog.Logger) (taken int, err error) {
	state.Due = time.Time{}
	if current, err := Spec(state.CronSpec).parse(); err == nil { // chooseLatestTime reports the error, unless an edit replaces the spec
		current.applyZoneData(state)
	}
	for i, signal := range signals {
		spec, isEdit := runformat.ParseCronEdit(signal)
		// Also skip an unchanged spec. The latest missed time before each edit gets a run, so applying it could add a run.
		if !isEdit || spec == state.CronSpec {
			continue
		}
		if isDue(state, signal.At) {
			return i, chooseLatestTime(state, signal.At)
		}
		if err != nil { // only log the earlier spec's error; blocking would keep the user from correcting an unknown zone
			log.Error("flow: an edit has replaced a spec that this engine cannot evaluate; the times of that spec get no run", "error", err)
		}
		err = applyEdit(state, spec, signal.At)
	}
	if isDue(state, now) {
		err = chooseLatestTime(state, now)
	}
	return len(signals), err
}

func isDue(s *runformat.CronState, at time.Time) bool { return !s.Next.IsZero() && !s.Next.After(at) }

// applyEdit switches the schedule to spec as of the given time, but never moves s.After back. Otherwise an edit with an old timestamp, as
// from a slow transaction, could start runs for times before the schedule's latest run.
func applyEdit(s *runformat.CronState, spec runformat.CronSpec, at time.Time) error {
	old := *s
	s.CronSpec = spec
	s.After = later(s.After, at).UTC()
	s.AfterLocal = time.Time{}
	s.Next = time.Time{}
	// The edit is a Delete. Forget the last run, which is also forgotten if the schedule's own run finishes before the next edit.
	if spec.Cron == "" {
		s.LastRun = time.Time{}
		return nil
	}
	edited, err := Spec(spec).parse()
	if err == nil {
		edited.planAfterEdit(s, old)
	}
	return err
}

// chooseLatestTime sets s.Due to the latest scheduled time that is not after limit, and skips the earlier ones.
func chooseLatestTime(s *runformat.CronState, limit time.Time) error {
	current, err := Spec(s.CronSpec).parse()
	for err == nil && isDue(s, limit) {
		s.Due = s.Next
		current.passNext(s)
	}
	return err
}
