package flow

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/runs/runlog"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/hook"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func init() {
	hook.EngineControl = func(engine any) any { return engineControl{engine.(*Engine)} }
	hook.CronSupport = func(engine any) any { return cronSupport{engine.(*Engine)} }
	hook.SavedRuns = func(engine any) any { return savedRuns{engine.(*Engine)} }
}

// engineControl implements runquery.Control and runquery.Signals for the command and the monitor, so that Engine need not export these
// methods.
type engineControl struct{ *Engine }

var (
	_ runquery.Control = engineControl{}
	_ runquery.Signals = engineControl{}
)

func (engineControl) CheckSnapshot(id string, snapshot []byte) error {
	_, err := decodeRun(id, snapshot)
	return err
}

// CancelIf cancels a run if check accepts it, and repeats check if the run changes before the commit. If the caller checked first and then
// called Cancel, a new run with the same ID could replace the checked one in between, and be cancelled by mistake.
func (e engineControl) CancelIf(ctx context.Context, id, reason string, check func(string, string, *runformat.State) error) error {
	ctx, err := validateIDAndContext(ctx, id)
	if err = cmp.Or(err, validateName("reason", cmp.Or(reason, "none"))); err != nil {
		return err
	}
	return e.cancel(ctx, e.queue, id, reason, func(r *run) error {
		if err := check(r.DefinitionID, r.Status, &r.State); err != nil || !runformat.IsFinished(r.Status) {
			return err
		}
		return r.finishedError()
	})
}

// cronSupport serves package cron, which lists its methods in the interface engineSupport.
type cronSupport struct{ engine *Engine }

// Logger returns Config.Logger. It is not rate-limited, so that no skipped run goes unreported.
func (s cronSupport) Logger() *slog.Logger { return s.engine.cfg.Logger }

// HasWorkflow reports whether w is a *Workflow of this engine.
func (s cronSupport) HasWorkflow(w any) bool {
	registered, ok := w.(interface{ isOf(*Engine) bool })
	return ok && registered.isOf(s.engine)
}

func (w *Workflow[In, Out]) isOf(e *Engine) bool { return w != nil && w.engine == e }

// Step is a step to which Options.Step, Options.Interceptor and Config.Codec do not apply. Those are meant for the user's steps: a default
// MaxAttempts would lose a scheduled run, and a default Ticket would use up the user's quota.
func (cronSupport) Step(c *Context, name string, fn func(context.Context) (bool, error)) (bool, error) {
	c.beginCall()
	defer c.endCall()
	cp, err := c.replayOrExecuteStep(&step{name: name, role: runformat.PlainRole, isInternal: true,
		fn: func(ctx context.Context) (payload, error) {
			ok, err := fn(ctx)
			return payload{JSON: strconv.FormatBool(ok)}, err
		}})
	return cp.Data.JSON == "true", err
}

// AwaitSignal is like SelectUntil, but ends at once if the signal is unread when the call is first reached. SelectUntil ignores a signal
// whose timestamp is after the deadline, so it would never notice an edit from a sender whose clock is far ahead. The only error is
// ErrCancelled.
func (cronSupport) AwaitSignal(c *Context, name, signal string, until time.Time) error {
	c.beginCall()
	defer c.endCall()
	w := c.newTimedWait(runformat.SelectKind.Call(name), 0)
	w.deadline = c.validateDeadline("cron", until)
	if _, err := c.selectSource(name, w, []Source{OnSignal[json.RawMessage](signal)}); !errors.Is(err, ErrTimeout) {
		return err
	}
	return nil
}

// TakeSignals calls take with the unread signals, which include all that were stored before readAt. take returns how many it has applied.
// The workflow function must return ContinueAsNew next, whose commit stores the new input and removes the applied signals. A crash
// therefore cannot lose a signal or apply it twice, although no checkpoint is stored. Returns ErrCancelled if the run is cancelled.
func (cronSupport) TakeSignals(c *Context, take func(unread []signal, readAt time.Time) (taken int)) error {
	a := c.activation
	if a.isDryRun() {
		return nil
	}
	r, readAt := a.view.latestWithTime()
	if r.Cancel {
		return ErrCancelled
	}
	unread := slices.Clone(r.Signals)
	now := a.now()
	for i := range unread { // cap each time at now, or a sender whose clock is a year ahead would stop the schedule for a year
		unread[i].At = wait.EarlierDeadline(unread[i].At, now)
	}
	if taken := take(unread, readAt); taken > 0 {
		a.locked(func() { a.signals.lastTaken = unread[taken-1].Number })
	}
	return nil
}

// BlockIf blocks the run if err is not nil.
func (cronSupport) BlockIf(c *Context, err error) { c.blockIfInvalid("cron", err) }

// savedRuns serves mongostoretest.SaveRuns and CheckRuns, whose package lists its methods in an interface.
type savedRuns struct{ *Engine }

// savedRun is a run in a file of mongostoretest.SaveRuns. Users keep those files in version control, so JSON members may be added, but
// never renamed or removed.
type savedRun struct {
	Snapshot    run               `json:"snapshot"`
	Checkpoints []savedCheckpoint `json:"checkpoints"`
}

// savedCheckpoint has the field names of a checkpoint's document. It is converted to and from checkpoint, so the compiler reports a field
// that it lacks.
type savedCheckpoint struct {
	Name          string             `json:"name"`
	Kind          string             `json:"kind"`
	Message       string             `json:"error,omitempty"`
	Data          payload            `json:"data,omitzero"`
	Read          payload            `json:"read,omitzero"`
	Signal        int64              `json:"signal,omitempty"`
	StreamAttempt int64              `json:"stream_attempt,omitempty"`
	Attempts      int                `json:"attempts,omitempty"`
	Seq           int                `json:"seq"`
	At            time.Time          `json:"at"`
	SentAt        time.Time          `json:"sent_at,omitzero"`
	Duration      time.Duration      `json:"duration,omitempty"`
	Role          runformat.StepRole `json:"role,omitempty"`
	Action        string             `json:"action,omitempty"`
	Ticket        runformat.Ticket   `json:"ticket,omitzero"`
	KeptSteps     []string           `json:"-"`
	Resolved      bool               `json:"resolved,omitempty"`
	Recovered     bool               `json:"recovered,omitempty"`
	EarlierKey    string             `json:"key,omitempty"`
	runformat.Origin
}

// ReadUnfinished returns a savedRun for each unfinished run, ordered by ID. It omits a schedule's own run, which has no code of the user.
func (e savedRuns) ReadUnfinished(ctx context.Context) (runs []any, _ error) {
	for summary, err := range e.runs.All(ctx, mongostore.ListOptions{}) {
		if err = cmp.Or(err, summary.Err); err != nil {
			return nil, err
		}
		if runformat.IsFinished(summary.Status) {
			continue
		}
		a := e.newActivation(ctx)
		if err := a.loadForReplayCheck(summary.ID); err != nil {
			return nil, err
		}
		if a.initial.holdsSchedule() {
			continue
		}
		saved := savedRun{Snapshot: *a.initial, Checkpoints: []savedCheckpoint{}}
		bySeq := func(x, y *checkpoint) int { return cmp.Or(cmp.Compare(x.Seq, y.Seq), cmp.Compare(x.Name, y.Name)) }
		for _, cp := range slices.SortedFunc(maps.Values(a.history.All()), bySeq) {
			saved.Checkpoints = append(saved.Checkpoints, savedCheckpoint(*cp))
		}
		if !runformat.IsFinished(a.initial.Status) { // a running engine may have finished it since the listing
			runs = append(runs, saved)
		}
	}
	return runs, nil
}

// CheckSaved is like CheckReplay for the JSON text of a savedRun, and sends no command. Any error but ErrConflict means invalid text.
func (e savedRuns) CheckSaved(ctx context.Context, text []byte) error {
	var saved savedRun
	if err := json.Unmarshal(text, &saved); err != nil {
		return err
	}
	a := e.newActivation(ctx)
	r := &saved.Snapshot
	if r.ID == "" || r.DefinitionID == "" || r.Generation.IsZero() || r.Status != runformat.Running && !r.isSuspended() ||
		r.Input.Size() == 0 && r.Input.Binary == nil || hasInvalidJSON(r.Input) || saved.Checkpoints == nil {
		return errors.New("it lacks its checkpoints, or a valid id, definition_id, generation, input or unfinished status")
	}
	if !arePlausibleResumes(r.Resumes) || !arePlausibleResumes(r.ResumedChildren) {
		return fmt.Errorf("run %q has a number of resumes that is not between 0 and %d", r.ID, maxSavedResumes)
	}
	a.initial = r
	a.history = runlog.NewHistory(r.generationID(), nil)
	for _, cp := range saved.Checkpoints {
		isValid := slices.Contains([]string{
			runlog.KindResult, runlog.KindError, runlog.KindSignal, runlog.KindTimeout, runlog.KindCancelled, runlog.KindAction,
		}, cp.Kind) || cp.Kind == runlog.KindKeep && json.Unmarshal([]byte(cp.Data.JSON), &cp.KeptSteps) == nil
		hasValidData := !hasInvalidJSON(cp.Data) && !hasInvalidJSON(cp.Read)
		if !isValid || cp.Name == "" || (*checkpoint)(&cp).IsMisnamedRecord() || !hasValidData || !a.history.Add((*checkpoint)(&cp)) {
			return fmt.Errorf("the checkpoint %q of run %q occurs twice, or has an invalid name, kind or data", cp.Name, r.ID)
		}
	}
	a.restoreStateFromRun()
	return a.checkLoadedRun().conflictError()
}

// maxSavedResumes keeps a damaged count from exhausting the memory, because a replay visits the name of each earlier resume.
const maxSavedResumes = 100_000

func arePlausibleResumes(counts map[string]int) bool {
	return allKeysMatch(counts, func(name string) bool { return 0 <= counts[name] && counts[name] <= maxSavedResumes })
}

func hasInvalidJSON(p payload) bool { return p.JSON != "" && !json.Valid([]byte(p.JSON)) }
