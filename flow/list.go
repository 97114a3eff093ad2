package flow

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// ListOptions selects the runs that Engine.List returns. Zero fields do not filter.
type ListOptions struct {
	// Workflow is the name that was passed to Register.
	Workflow string
	// Statuses selects the runs that have any of these statuses: RUNNING, WAITING, RETRYING, DONE, FAILED or CANCELLED. Nil selects all
	// runs, and an empty slice that is not nil selects none.
	Statuses []string
	// Labels selects the runs that have all of these labels. See StartOptions.Labels and Context.SetLabel.
	Labels map[string]string
	// StartedFrom and StartedBefore select the runs that started at or after StartedFrom, and before StartedBefore. Both are
	// rounded down to whole milliseconds, as start times are.
	StartedFrom, StartedBefore time.Time
	// Limit is the maximum number of runs on a page, up to 1,000. The default is 100.
	Limit int
	// Cursor is the Next of the previous page, or empty for the first page.
	Cursor string
}

// Page is one page of runs, newest first.
type Page struct {
	Items []ListedRun
	// Next is the cursor of the next page, or empty on the last page. It is safe in a URL. It reveals no ID of a run that List has
	// skipped, but can reveal the start time of one.
	Next string
}

// ListedRun is a run on a Page.
type ListedRun struct {
	// Summary has the run's ID, status and labels. Its DefinitionID is the workflow's name, and its Outcome is the run's error.
	mongostore.Summary
	// StartedAt is when the run was started, by Config.Clock. A rerun renews it, but ContinueAsNew does not.
	StartedAt time.Time
}

const (
	defaultRunsPerPage     = 100
	maxRunsPerPage         = 1000
	maxExaminedRunsPerPage = 2000
)

// List returns one page of the queue's runs, newest first. It includes children and the runs that schedules have started, but not the
// internal runs in which schedules keep their state. A damaged run has Summary.Err set. List reads outside any transaction in ctx, and the
// engine need not be running. A run whose status changes or that is rerun during a listing can be missing from that listing.
//
// The cost of a page does not grow with the number of runs. To ensure that, List stops after it has examined 2,000 runs. If you combine a
// label with Workflow, Statuses or another label, a page can therefore be short or even empty although more runs match. Only an empty
// Page.Next marks the end. See docs/flow/runs.md#listing-runs.
//
// Returns ErrInvalid if opts is invalid, or if the cursor belongs to another Workflow, Statuses or Labels.
// Returns an error that names Setup if the queue has runs, but its indexes are missing or still being built.
func (e *Engine) List(ctx context.Context, opts ListOptions) (*Page, error) {
	err := e.validateListOptions(opts)
	if err != nil {
		return nil, err
	}
	if opts.Statuses != nil && len(opts.Statuses) == 0 {
		return &Page{}, nil
	}
	filter := runquery.Filter{
		Workflow:         opts.Workflow,
		Statuses:         opts.Statuses,
		Labels:           opts.Labels,
		From:             opts.StartedFrom.Truncate(time.Millisecond),
		Before:           opts.StartedBefore.Truncate(time.Millisecond),
		WithoutSchedules: true,
		StartsFromLabels: true,
	}
	found, err := e.queries.ListNewestFirst(ctx, filter, opts.Cursor, cmp.Or(opts.Limit, defaultRunsPerPage), maxExaminedRunsPerPage)
	if badCursor, ok := errors.AsType[*mongostore.ValidationError](err); ok {
		return nil, invalid("ListOptions.Cursor", badCursor.Reason)
	}
	if err != nil {
		return nil, err
	}
	page := &Page{Next: found.Next}
	for _, row := range found.Rows {
		page.Items = append(page.Items, ListedRun{Summary: row.Summary, StartedAt: row.StartedAt})
	}
	return page, nil
}

func (e *Engine) validateListOptions(opts ListOptions) error {
	if opts.Limit < 0 || opts.Limit > maxRunsPerPage {
		return invalid("ListOptions.Limit", fmt.Sprintf("must be from 0 to %d, got %d", maxRunsPerPage, opts.Limit))
	}
	if opts.Workflow != "" {
		err := validateName("ListOptions.Workflow", opts.Workflow)
		if err != nil {
			return err
		}
	}
	for i, status := range opts.Statuses {
		if !slices.Contains(runquery.Statuses, status) {
			return invalid(fmt.Sprintf("ListOptions.Statuses[%d]", i), "must be one of "+strings.Join(runquery.Statuses, ", "))
		}
	}
	return e.userStore.ValidateLabels("ListOptions.Labels", opts.Labels)
}
