package cron

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"path"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Spec says when a schedule starts runs.
type Spec struct {
	// Cron is an expression as for Parse, such as "0 7 * * MON-FRI". Zone is a name for time.LoadLocation, such as "Europe/Berlin". The
	// default is UTC. "Local" is invalid, because it differs between machines.
	//
	// An engine that lacks the zone blocks the schedule. See docs/flow/schedules.md#caveats.
	Cron, Zone string
	// SkipOverlap skips and logs a time if the schedule's previous run is unfinished when the new run would start. A deleted run counts as
	// finished. A schedule that is set again after Delete or a cancellation has no previous run.
	SkipOverlap bool
}

// Schedules is a set of schedules that start runs of one workflow, such as one schedule for each customer. It is safe for concurrent use.
type Schedules struct {
	engine   *flow.Engine
	support  engineSupport
	name     string
	own      *flow.Workflow[json.RawMessage, json.RawMessage] // raw JSON bypasses Config.Codec, so that the tools can read it
	startRun func(ctx context.Context, id string, at time.Time) error
}

// engineSupport is the part of a flow.Engine that this package needs beyond the public API. The methods are documented on their
// implementations, in hooks.go of package flow.
type engineSupport interface {
	Logger() *slog.Logger
	HasWorkflow(w any) bool
	Step(c *flow.Context, name string, fn func(context.Context) (bool, error)) (bool, error)
	AwaitSignal(c *flow.Context, name, signal string, until time.Time) error
	TakeSignals(c *flow.Context, take func(unread []runformat.Signal, readAt time.Time) (taken int)) error
	BlockIf(c *flow.Context, err error)
}

// maxNameBytes applies to a name, an ID and a zone. It leaves space for the time in a run ID.
const maxNameBytes = 400

// Register adds a set of schedules to e. They can be changed at any time, by any process that has registered the set.
//
// At each of its times, the schedule with an ID starts a run of w, with the run ID "<name>/<ID>@<time in RFC 3339, UTC>". in gets the
// schedule's ID and the time in UTC, and returns the run's input and options. It may be called concurrently, and more than once for a time.
// in may be nil in a process that only edits schedules.
//
// A schedule misses times while no engine is running, all workers are busy or it is paused. Of the times that it has missed between two
// edits, only the latest gets a run.
//
// Each schedule is itself a run, "cron <name>/<ID>". Cancelling or terminating that run deletes the schedule. See
// docs/flow/schedules.md#schedules-that-users-edit.
//
// Register panics if name is invalid or taken, has a "/" or over 400 bytes, if w is not registered in e, or if Run or Drain is in progress.
func Register[In, Out any](
	e *flow.Engine, name string, w *flow.Workflow[In, Out], in func(id string, at time.Time) (In, flow.StartOptions),
) *Schedules {
	s := &Schedules{engine: e, support: hook.CronSupport(e).(engineSupport), name: name}
	switch err := validateName("name", name); {
	case err != nil:
		panic(fmt.Sprintf("cron: Register: %v", err))
	case strings.Contains(name, "/"): // two sets could otherwise have the same run ID
		panic(`cron: Register: name must not contain "/"`)
	case !s.support.HasWorkflow(w):
		panic("cron: Register: w must be registered in e")
	}
	s.startRun = func(ctx context.Context, id string, at time.Time) error {
		input, opts := in(id, at)
		if opts.Rerun { // a retry would repeat the run
			return invalid("StartOptions.Rerun", "must not be set in a schedule")
		}
		_, err := w.Start(ctx, s.scheduledRunID(id, at), input, opts)
		if errors.Is(err, hook.ErrOtherInput) { // the time has its run; a repeated call of in may return another input
			return nil
		}
		return err
	}
	execute := s.execute
	if in == nil {
		execute = nil
	}
	s.own = flow.Register(e, runformat.CronPrefix+name, execute)
	return s
}

// Set creates or changes the schedule with an ID, which is UTF-8 without NUL, of 1 to 400 bytes. It needs no running engine, and joins an
// open transaction in ctx. It does not end an operator's pause.
//
// spec governs the times after the call, by Config.Clock. The previous spec governs all earlier times, even if their runs start late.
// Setting the same spec again neither adds nor loses a run. See docs/flow/schedules.md#schedules-that-users-edit.
//
// Returns ErrInvalid if id or spec is invalid, and ErrExists if a run of another workflow has the ID of the schedule's own run.
// Returns flow.ErrTooManySignals if 1,000 edits of the schedule are waiting for an engine. After ErrUnknownOutcome, repeat the call.
func (s *Schedules) Set(ctx context.Context, id string, spec Spec) error {
	if err := validateName("id", id); err != nil {
		return err
	}
	if _, err := spec.parse(); err != nil {
		return err
	}
	first := runformat.CronState{Format: runformat.CronFormat}
	edit := runformat.CronEdit{CronSpec: runformat.CronSpec(spec)}
	_, err := s.own.SignalWithStart(ctx, s.ownRunID(id), toJSON(first), runformat.CronSignal, toJSON(edit), "")
	return err
}

// Delete removes a schedule, so that the times after the call get no run. It does nothing if there is no such schedule. The runs that the
// schedule has started continue, and a missed time from before the call still gets its run. Like Set, Delete needs no running engine, and
// joins an open transaction in ctx.
//
// Returns ErrInvalid if id is invalid, and flow.ErrTooManySignals as Set does. After ErrUnknownOutcome, repeat the call.
func (s *Schedules) Delete(ctx context.Context, id string) error {
	if err := validateName("id", id); err != nil {
		return err
	}
	err := s.engine.Signal(ctx, s.ownRunID(id), runformat.CronSignal, toJSON(runformat.CronEdit{Delete: true}), "")
	if errors.Is(err, mongostore.ErrNotFound) || errors.Is(err, flow.ErrFinished) {
		return nil
	}
	return err
}

// Get returns the spec of the latest Set, even if no engine has applied it yet. It reads as mongostore.Store.Load does.
//
// Returns ErrNotFound if the schedule was never set, or has since been deleted or cancelled. Returns ErrInvalid if id is invalid.
func (s *Schedules) Get(ctx context.Context, id string) (Spec, error) {
	if err := validateName("id", id); err != nil {
		return Spec{}, err
	}
	var r struct {
		mongostore.Header
		runformat.State
	}
	if err := s.engine.Store().Load(ctx, s.ownRunID(id), &r); err != nil {
		return Spec{}, err
	}
	if spec := Spec(r.CurrentCron(r.Status).CronSpec); spec != (Spec{}) {
		return spec, nil
	}
	return Spec{}, fmt.Errorf("%w: schedule %q", mongostore.ErrNotFound, s.name+"/"+id)
}

func (s *Schedules) ownRunID(id string) string { return runformat.CronPrefix + s.name + "/" + id }

func (s *Schedules) scheduledRunID(id string, at time.Time) string {
	return runformat.ScheduledRunID(s.name+"/"+id, at)
}

// parse is like Parse, and names the fields of s in its errors.
func (s Spec) parse() (schedule, error) {
	parsed, err := parseSpec(s.Cron)
	switch {
	case err != nil:
		return schedule{}, invalid("Spec.Cron", err.Error())
	case len(s.Zone) > maxNameBytes:
		return schedule{}, validateName("Spec.Zone", s.Zone)
	case strings.EqualFold(s.Zone, "Local"), strings.EqualFold(s.Zone, "localtime"): // Linux has a zone file with the second name
		return schedule{}, invalid("Spec.Zone", `must not be the machine's own zone; use a name such as "Europe/Berlin"`)
	}
	loc, err := loadZone(s.Zone, time.LoadLocation)
	if err != nil {
		return schedule{}, err
	}
	return schedule{parsed, loc}, nil
}

// loadZone returns the zone that load finds for name. load is time.LoadLocation, except in tests.
func loadZone(name string, load func(string) (*time.Location, error)) (*time.Location, error) {
	loc, err := load(name)
	if err == nil && (name == "" || path.Clean(name) == name) { // reject "Europe//Berlin", which loads only from zone files
		return loc, nil
	}
	// Package time returns the same error for a wrong name and for missing data, so try a name that is right.
	const knownZone = "Europe/Berlin"
	_, err = load(knownZone)
	if err != nil {
		const format = `%q cannot be loaded, because this process has no time zone data; add import _ "time/tzdata" to the program`
		return nil, invalid("Spec.Zone", fmt.Sprintf(format, name))
	}
	return nil, invalid("Spec.Zone", fmt.Sprintf("%q is not in this machine's time zone data, which has names such as %q", name, knownZone))
}

func validateName(field, name string) error {
	if name == "" || len(name) > maxNameBytes {
		return invalid(field, fmt.Sprintf("must have 1 to %d bytes, got %d", maxNameBytes, len(name)))
	}
	if reason := mongox.TextProblem(name); reason != "" {
		return invalid(field, reason)
	}
	return nil
}

func invalid(field, reason string) error {
	return &mongostore.ValidationError{Field: field, Reason: reason}
}

func toJSON(v any) json.RawMessage {
	text, _ := json.Marshal(v) // fails only for a time after the year 9999; the run is then blocked, because its input does not parse
	return text
}
