package monitor

import (
	"slices"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// blockedDescendants lists the descendants that may keep an execution waiting, because they are paused, retrying, stuck or dead-lettered.
type blockedDescendants struct {
	Rows       []blockedRow
	Incomplete bool // there are more, or the search did not reach every descendant
}

type blockedRow struct {
	runLink
	Parent  runLink // zero for a child of the page's execution
	Problem string  // follows the descendant's ID in a sentence, such as "is paused"
	Error   string
}

func (m *monitor) readBlockedDescendants(r *pageRequest, id string) (b blockedDescendants, err error) {
	found, complete, err := m.executionStore.BlockedDescendants(r.ctx, id, rowsPerOverviewTable)
	for _, d := range found {
		row := blockedRow{runLink: runLink{Run: d.Summary.ID, URL: pageURL("execution", "id", d.Summary.ID)}}
		row.Problem, row.Error = describeBlockage(d)
		if d.Summary.ParentID != id {
			row.Parent = runLink{Run: d.Summary.ParentID, URL: pageURL("execution", "id", d.Summary.ParentID)}
		}
		b.Rows = append(b.Rows, row)
	}
	b.Incomplete = !complete
	return b, err
}

// readBlockedRuns returns the blocked descendants of a run. readBlockedDescendants searches only the run's own queue, so the function adds
// the blocked runs that f has found in other queues.
func (m *monitor) readBlockedRuns(r *pageRequest, f *family) (b blockedDescendants, err error) {
	if len(f.found) == 0 {
		return b, nil
	}
	if b, err = m.readBlockedDescendants(r, f.Root.Run); err != nil {
		return b, err
	}
	// readBlockedDescendants matches parents only by ID, so it also finds the children of a run with the same ID in another queue. Drop the
	// rows that are not in f.
	if !f.isPartial {
		b.Rows = slices.DeleteFunc(b.Rows, func(row blockedRow) bool { return f.byID[relativeID{m, row.Run}] == nil })
	}
	for _, run := range f.found {
		i := slices.IndexFunc(b.Rows, func(row blockedRow) bool { return row.runLink == run.runLink })
		switch {
		case !run.isBlocked():
		case i >= 0 && run.Failure != nil && !run.IsDeadLettered:
			b.Rows[i] = f.newBlockedRow(run)
		case i >= 0:
		case len(b.Rows) < rowsPerOverviewTable:
			b.Rows = append(b.Rows, f.newBlockedRow(run))
		default:
			b.Incomplete = true
		}
	}
	b.Incomplete = b.Incomplete || f.isPartial && len(f.queues) > 1
	return b, nil
}

func (f *family) newBlockedRow(run *relative) blockedRow {
	row := blockedRow{runLink: run.runLink, Problem: "is paused", Error: run.Problem()}
	if run.parent != f.Root {
		row.Parent = run.parent.runLink
	}
	switch {
	case run.IsDeadLettered:
		row.Problem = "has a dead letter"
	case run.Failure.IsBlocked():
		row.Problem = "is blocked by a bug"
	case run.Failure != nil:
		row.Problem = "is retrying"
	default:
		return row
	}
	if !run.PausedAt.IsZero() {
		row.Problem = "is paused and " + row.Problem
	}
	return row
}

func describeBlockage(d *mongostore.Inspection) (problem, cause string) {
	why := admin.BlockageOf(d)
	switch {
	case why.Dead != nil:
		problem = "has a dead letter"
		cause = why.Dead.Cause
	case why.Stuck != nil:
		problem = "is stuck"
		cause = causeOfStuck(*why.Stuck)
	case why.IsRetrying:
		problem = "is retrying"
		cause = why.RetryError
	default:
		return "is paused", ""
	}
	if why.IsPaused {
		problem = "is paused and " + problem
	}
	return problem, cause
}
