package workflows

import (
	"context"
	"errors"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// Run holds the results of Describe and Result. It copies a fixed set of fields, so that a new one does not change the frozen JSON.
type Run struct {
	Summary       Summary
	Checkpoints   []Checkpoint `json:",omitempty"`
	Pending       []Pending    `json:",omitempty"`
	UnreadSignals int          `json:",omitempty"`
	DeadLetter    string       `json:",omitempty"`
	// Result is the trail of a DONE run, "cancelled", or "failed: " and the message. It is empty until the run finishes.
	Result string `json:",omitempty"`
}

// Summary is a copy of a mongostore.Summary.
type Summary struct {
	ID, DefinitionID, Status        string
	ParentID, Outcome, ActivePath   string `json:",omitempty"`
	Version                         int64
	UpdatedAt, FinishedAt, PausedAt time.Time         `json:",omitzero"`
	Labels                          map[string]string `json:",omitempty"`
}

// Checkpoint is a copy of a flow.Checkpoint.
type Checkpoint struct {
	Name, Kind string
	Error      string `json:",omitempty"`
	Attempts   int
	At         time.Time
	Duration   time.Duration
	Value      any `json:",omitempty"` // the Digest of a text; nil if Decode fails
}

// Pending is a copy of a flow.Pending.
type Pending struct {
	Name, Error  string
	Attempts     int
	Since, Until time.Time
}

// List returns all runs of a queue that match opts.
func (a *App) List(ctx context.Context, queue string, opts mongostore.ListOptions) (all []Summary, err error) {
	for s, err := range a.Engines[queue].Store().All(ctx, opts) {
		if err := errors.Join(err, s.Err); err != nil {
			return nil, err
		}
		all = append(all, copySummary(s))
	}
	return all, nil
}

func copySummary(s mongostore.Summary) Summary {
	return Summary{
		ID: s.ID, DefinitionID: s.DefinitionID, Status: s.Status, ParentID: s.ParentID, Outcome: s.Outcome, ActivePath: s.ActivePath,
		Version: s.Version, UpdatedAt: s.UpdatedAt, FinishedAt: s.FinishedAt, PausedAt: s.PausedAt, Labels: s.Labels(),
	}
}

// Read describes a run, and reads its result if it has finished.
func (a *App) Read(ctx context.Context, queue, id string) (Run, error) {
	d, err := a.Engines[queue].Describe(ctx, id)
	if err != nil {
		return Run{}, err
	}
	run := CopyRun(d)
	if !d.Summary.FinishedAt.IsZero() && d.Summary.DefinitionID == "script" {
		run.Result, err = ReadResult(ctx, a.scripts[queue].Handle(id))
	}
	return run, err
}

// CopyRun returns the run that d describes, without its result.
func CopyRun(d *flow.Description) Run {
	run := Run{Summary: copySummary(d.Summary), UnreadSignals: d.UnreadSignals, DeadLetter: d.DeadLetter}
	for _, c := range d.Checkpoints {
		var value any
		_ = c.Decode(&value) // some kinds have no value
		if text, ok := value.(string); ok {
			value = Digest(text)
		}
		run.Checkpoints = append(run.Checkpoints, Checkpoint{c.Name, c.Kind, c.Error, c.Attempts, c.At, c.Duration, value})
	}
	for _, p := range d.Pending {
		run.Pending = append(run.Pending, Pending{p.Name, p.Error, p.Attempts, p.Since, p.Until})
	}
	return run
}

// ReadResult returns the value for Run.Result of a finished run.
func ReadResult(ctx context.Context, run *flow.Handle[string]) (string, error) {
	trail, err := run.Result(ctx)
	if failure := (*flow.WorkflowError)(nil); errors.As(err, &failure) {
		return "failed: " + failure.Message, nil
	}
	if errors.Is(err, flow.ErrCancelled) {
		return "cancelled", nil
	}
	return trail, err
}
