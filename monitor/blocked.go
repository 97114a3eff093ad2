package monitor

import (
	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// blockedDescendants are the children, grandchildren and so on that may keep an execution waiting.
type blockedDescendants struct {
	Rows       []blockedRow
	Incomplete bool // there are more, or the search did not reach every descendant
}

type blockedRow struct {
	ID      string
	Parent  string // empty for a child of the page's execution
	Problem string // completes a sentence whose subject is the descendant
	Error   string
}

func (m *monitor) readBlockedDescendants(r *pageRequest, id string) (b blockedDescendants, err error) {
	found, complete, err := m.executionStore.BlockedDescendants(r.ctx, id, rowsPerOverviewTable)
	for _, d := range found {
		row := blockedRow{ID: d.Summary.ID}
		if row.Problem, row.Error = describeBlockage(d); d.Summary.ParentID != id {
			row.Parent = d.Summary.ParentID
		}
		b.Rows = append(b.Rows, row)
	}
	b.Incomplete = !complete
	return b, err
}

func describeBlockage(d *mongostore.Inspection) (problem, cause string) {
	why := admin.BlockageOf(d)
	switch {
	case why.Dead != nil:
		problem, cause = "has a dead letter", why.Dead.Cause
	case why.Stuck != nil:
		problem, cause = "is stuck", causeOfStuck(*why.Stuck)
	case why.IsRetrying:
		problem, cause = "is retrying", d.Summary.Outcome
	default:
		return "is paused", ""
	}
	if why.IsPaused {
		problem = "is paused and " + problem
	}
	return problem, cause
}
