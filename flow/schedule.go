package flow

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"github.com/execstore/mongostore"
)

// Schedule starts a run of w at each time that next returns, with the ID "<name>@<time in RFC 3339, UTC>" and the
// input that in returns for that time. next gets the last scheduled time in UTC, at first the time when an engine
// started the schedule, and must return a later one; any cron library has such a function. Of the times missed
// while no engine ran or had a free worker, only the latest gets a run. Runs may overlap. A changed next applies when an
// engine starts, or within an hour after the last engine with the old one has stopped.
//
// The schedule is itself a run, with the ID "schedule <name>", so every engine may call Schedule. To remove a
// schedule, take it out of the code, and then Terminate and Delete that run.
//
// Schedule panics if name is invalid, has over 900 bytes or is taken, if a function is nil, or if Run or Drain is
// in progress.
func (w *Workflow[In, Out]) Schedule(name string, next func(time.Time) time.Time, in func(time.Time) In) {
	const maxBytes = 900 // leaves space for the time in a run ID
	if name == "" || len(name) > maxBytes || next == nil || in == nil {
		panic(fmt.Sprintf("flow: Schedule: name must have 1 to %d bytes, and next and in must not be nil", maxBytes))
	}
	e, id := w.engine, "schedule "+name
	e.mu.Lock()
	defer e.mu.Unlock()
	e.define("Schedule", id, &definition{execute: func(c *Context, input payload) (payload, error) {
		due, err := sleepUntilNext(c, mustDecode[time.Time](c, "the input", input), next)
		if err != nil {
			return payload{}, err
		}
		// Starting a run is idempotent, so it needs no checkpoint.
		runID := name + "@" + due.Format(time.RFC3339Nano)
		runInput, err := encodeInput[In](e, runID, in(due))
		c.blockIfInvalid("Schedule", err)
		if _, err = e.create(c.activation.ctx, e.newRun(w.name, runID, runInput)); errors.Is(err, mongostore.ErrExists) {
			c.blockIfInvalid("Schedule", err)
		}
		c.stopIf(err)
		return scheduleInput(due), &continueAsNewError{}
	}})
	e.schedules = append(e.schedules, id)
}

// sleepUntilNext returns the latest scheduled time that has passed, after waiting for the first one after last.
func sleepUntilNext(c *Context, last time.Time, next func(time.Time) time.Time) (time.Time, error) {
	due := next(last).UTC()
	if !due.After(last) {
		c.blockIfInvalid("Schedule", invalid("next", fmt.Sprintf("must return a time after %v, got %v", last, due)))
	}
	if err := SleepUntil(c, due.Format(time.RFC3339Nano), due); err != nil { // a changed next gets a new deadline
		return due, err
	}
	for now := c.activation.now(); ; {
		later := next(due).UTC()
		if later.After(now) || !later.After(due) {
			return due, nil
		}
		due = later
	}
}

// scheduleInput does not use Config.Codec, which need not support times.
func scheduleInput(last time.Time) payload {
	text, _ := json.Marshal(last) // fails only after the year 9999, and the schedule then blocks
	return payload{JSON: string(text)}
}

// startSchedules creates or wakes the run of each schedule once.
func (e *Engine) startSchedules(ctx context.Context) error {
	for ; e.startedSchedules < len(e.schedules); e.startedSchedules++ {
		id := e.schedules[e.startedSchedules]
		existing, err := e.create(ctx, e.newRun(id, id, scheduleInput(e.now().Truncate(time.Second))))
		switch {
		case errors.Is(err, mongostore.ErrExists), existing != nil && isFinished(existing.Status):
			e.cfg.Logger.Warn("flow: a schedule is stopped because its run has finished or belongs to a workflow; delete that run and restart", "run", id)
			continue
		case existing != nil:
			err = e.wakeSchedules(ctx, id)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// wakeSchedules makes schedules compute their next time again, which an engine with older code may have set.
func (e *Engine) wakeSchedules(ctx context.Context, ids ...string) (failures error) {
	for _, id := range ids {
		err := e.update(ctx, id, "", func(r *run, ch *mongostore.Changes) error {
			if isFinished(r.Status) || r.DefinitionID != id {
				return errRunEnded
			}
			r.interrupt(ch)
			return nil
		})
		if unlessRunEnded(err) != nil && !errors.Is(err, mongostore.ErrNotFound) {
			failures = errors.Join(failures, err)
		}
	}
	return failures
}
