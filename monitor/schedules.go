package monitor

import (
	"cmp"
	"errors"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

const (
	schedulesPerPage = 20
	runsPerSchedule  = 5
)

type schedulesPage struct {
	Rows  []scheduleRow
	Pager paginationLinks
}

type scheduleRow struct {
	runquery.CheckedSchedule
	Label                 string // the state in words
	LastHasRun            bool   // false if the schedule skipped LastTime, or if that time's run was deleted
	NextTime, LastTime    timeView
	Paused, Stopped       timeView
	FailingSince, RetryAt timeView
	Runs                  []scheduledRunRow
}

type scheduledRunRow struct {
	runListRow
	Time string // the time for which the run was scheduled
}

func (m *monitor) loadSchedules(r *pageRequest) (loadedPage, error) {
	schedules, next, err := m.readSchedulesPage(r, r.query.Get("after"))
	if err != nil {
		return loadedPage{}, err
	}
	rows := make([]scheduleRow, len(schedules))
	for i, s := range schedules {
		rows[i] = r.newScheduleRow(s)
		if err := m.readScheduledRuns(r, &rows[i]); err != nil {
			return loadedPage{}, err
		}
	}
	pager := newPaginationLinks(r, next, func(after string) string { return pageURL("schedules", "after", after) })
	return loadedPage{title: "Schedules", templateData: schedulesPage{rows, pager}}, nil
}

// readSchedulesPage returns one page of schedules. The fixed schedules of Workflow.Schedule come first, and the editable ones of
// cron.Register follow. If after begins with CronPrefix, it is a cursor among the editable schedules. Otherwise it is the number of fixed
// schedules to skip.
func (m *monitor) readSchedulesPage(r *pageRequest, after string) (page []runquery.CheckedSchedule, next string, _ error) {
	if !strings.HasPrefix(after, runformat.CronPrefix) {
		skip, err := strconv.Atoi(cmp.Or(after, "0"))
		if err != nil || skip < 0 {
			return nil, "", invalidRequestError(`The parameter "after" must be the number of schedules to skip.`)
		}
		if page, err = m.readFixedSchedules(r); err != nil {
			return nil, "", err
		}
		page = page[min(skip, len(page)):]
		after = ""
		if len(page) > schedulesPerPage {
			return page[:schedulesPerPage], strconv.Itoa(skip + schedulesPerPage), nil
		}
	}
	editable, next, err := m.runs.queries.CheckEditableSchedules(r.ctx, r.now, unescapeFilterValue(after), schedulesPerPage)
	return append(page, editable...), escapeFilterValue(next), err
}

// readFixedSchedules returns the schedules of Workflow.Schedule. Those with a problem come first, so that an operator sees them without
// paging.
func (m *monitor) readFixedSchedules(r *pageRequest) ([]runquery.CheckedSchedule, error) {
	schedules, err := m.runs.queries.CheckSchedules(r.ctx, r.now)
	var bad, others []runquery.CheckedSchedule
	for _, s := range schedules {
		if s.IsProblem {
			bad = append(bad, s)
		} else {
			others = append(others, s)
		}
	}
	return slices.Concat(bad, others), err
}

func (r *pageRequest) newScheduleRow(s runquery.CheckedSchedule) scheduleRow {
	row := scheduleRow{CheckedSchedule: s, Label: strings.ToUpper(s.State[:1]) + spellScheduleState(s.State)[1:]}
	row.NextTime = r.newTimeView(s.Next)
	row.Paused = r.newTimeView(s.PausedAt)
	row.Stopped = r.newTimeView(s.FinishedAt)
	if s.Failure != nil {
		row.FailingSince = r.newTimeView(s.Failure.Since)
		row.RetryAt = r.newTimeView(s.Failure.RetryAt)
	}
	return row
}

var spellScheduleState = strings.NewReplacer(runquery.ScheduleHeldUp, "held up", runquery.ScheduleDeadLettered, "dead-lettered").Replace

func (m *monitor) readScheduledRuns(r *pageRequest, row *scheduleRow) error {
	runs, err := m.runs.queries.LatestRuns(r.ctx, row.Name, runsPerSchedule)
	last := row.Last
	// Until a schedule starts its first run, Last holds the time at which the schedule itself started. The page must not show that as the
	// last scheduled time.
	if last.Equal(row.StartedAt.Round(time.Millisecond).Truncate(time.Second)) {
		last = time.Time{}
	}
	for _, run := range runs {
		at, _ := runquery.ScheduledTime(row.Name, run.ID)
		if !at.Before(last) {
			last = at
			row.LastHasRun = true
		}
		row.Runs = append(row.Runs, scheduledRunRow{r.newRunListRow(run, executionFilter{}), at.UTC().Format("2006-01-02 15:04:05 UTC")})
	}
	row.LastTime = r.newTimeView(last)
	return err
}

var errScheduleNotFound = &pageError{
	Code: http.StatusNotFound, Title: "Schedule not found", Text: "Nothing was changed. No schedule has this ID. It may have been deleted.",
}

func (m *monitor) restartSchedule(r *pageRequest, selected []string) (string, error) {
	if len(selected) != 1 {
		return "", invalidFormError("The form must name exactly one schedule.")
	}
	run, err := m.executionStore.FindSummary(r.ctx, unescapeFilterValue(selected[0]))
	switch {
	case err != nil:
		return "", err
	case run != nil && run.Err != nil:
		return "", run.Err
	case run == nil || !runformat.IsSchedule(run.ID, run.DefinitionID):
		return "", errScheduleNotFound
	case run.FinishedAt.IsZero():
		return "schedule not stopped", nil
	}
	switch err := m.runs.engine.RestartSchedule(r.ctx, strings.TrimPrefix(run.ID, runformat.SchedulePrefix)); {
	case errors.Is(err, mongostore.ErrNotFound):
		return "", errScheduleNotFound
	case !run.PausedAt.IsZero():
		return "schedule restarted but paused", err
	default:
		return "schedule restarted", err
	}
}
