package monitor

import (
	"slices"
	"strings"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// attemptRow is an attempt in progress, or consecutive attempts of a step that have failed with the same error.
type attemptRow struct {
	callName
	First, Last int // the numbers of the attempts
	At          timeView
	Error       string
	Sequel      string // why Error no longer applies; empty if it does
}

// runFailure is the reason why a run is retrying.
type runFailure struct {
	*runquery.Failure
	Step                        callName
	Began, Alarm, NextAttemptAt timeView
	IsFailing                   bool
}

func (p *runPage) setAttempts(r *pageRequest, d *flow.Description) {
	newRow := func(a flow.Attempt) attemptRow {
		return attemptRow{p.parseCallName(a.Name), a.Number, a.Number, r.newTimeView(a.At), a.Error, ""}
	}
	for _, a := range d.InProgress {
		p.InProgress = append(p.InProgress, newRow(a))
	}
	if len(d.FailedAttempts) == 1 && p.Summary.Status == runformat.Failed && strings.HasSuffix(p.Summary.Outcome, d.FailedAttempts[0].Error) {
		return // the only failed attempt would repeat the run's error, which the page shows at its top
	}
	for _, a := range slices.Backward(d.FailedAttempts) {
		row := newRow(a)
		if n := len(p.FailedAttempts); n > 0 {
			if later := &p.FailedAttempts[n-1]; later.callName == row.callName && later.Error == row.Error && later.First == row.Last+1 {
				later.First = row.First
				continue
			}
		}
		row.Sequel = describeSequel(d, a.Name)
		p.FailedAttempts = append(p.FailedAttempts, row)
	}
}

// describeSequel says why the errors of the named step's attempts no longer apply. It returns "" if they do.
func describeSequel(d *flow.Description, name string) string {
	succeeds := func(cp flow.Checkpoint) bool {
		return cp.Kind == "result" && (cp.Name == name || resumesCall(cp.Name, name))
	}
	switch i := slices.IndexFunc(d.Checkpoints, succeeds); {
	case i >= 0 && d.Checkpoints[i].Resolved:
		return "An operator has resolved the step since."
	case i >= 0:
		return "The step has succeeded since."
	case slices.ContainsFunc(d.Checkpoints, func(cp flow.Checkpoint) bool { return resumesCall(cp.Name, name) }),
		slices.ContainsFunc(d.Pending, func(call flow.Pending) bool { return resumesCall(call.Name, name) }):
		return "The step has been resumed since."
	}
	return ""
}

// readFailure sets p.Failure if the run is retrying. It uses the same query for failures as the other pages and the mongostore command.
// Checking for the status RETRYING would miss a run during an attempt, when its status is RUNNING.
func (m *monitor) readFailure(r *pageRequest, p *runPage) error {
	if p.Finished.IsSet() {
		return nil
	}
	rows, err := m.runs.queries.Find(r.ctx, []string{p.ID})
	if len(rows) == 1 && rows[0].Failure != nil {
		f := rows[0].Failure
		p.Failure = &runFailure{
			Failure: f, Step: p.parseCallName(f.Call), IsFailing: f.IsStuck(r.now),
			Began: r.newTimeView(f.Since), Alarm: r.newTimeView(f.StuckAt), NextAttemptAt: r.newTimeView(f.RetryAt),
		}
	}
	return err
}
