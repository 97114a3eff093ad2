package monitor

import (
	"cmp"
	"errors"
	"net/http"
	"net/url"
	"time"

	"github.com/execstore/mongostore/internal/base/causes"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// maxExaminedFailures is the number of failed runs that the page examines for its causes, and for one round of a redo.
const maxExaminedFailures = maxBulkListings * maxExaminedRuns

// failedFilter selects the runs of the page "failed": either the run with ID, or those that match the other fields.
type failedFilter struct {
	ID                       string
	Workflow, Cause, CauseID string
	Period                   startPeriod // applies to the time of the failure
}

func parseFailedFilter(query url.Values) (f failedFilter, err error) {
	if query.Has("id") {
		f.ID = query.Get("id")
		if f.ID == "" {
			return f, invalidRequestError(`The parameter "id" must not be empty.`)
		}
		return f, nil
	}
	f.Workflow = unescapeFilterValue(query.Get("definition"))
	f.Cause = unescapeFilterValue(query.Get("cause"))
	f.CauseID = query.Get("cause-id")
	if f.CauseID != "" && !runquery.IsCauseID(f.CauseID) {
		return f, invalidRequestError(`The parameter "cause-id" must come from a link to a cause.`)
	}
	f.Period, err = parseStartPeriod(query)
	f.Period = cmp.Or(f.Period, startPeriod{Preset: "day"})
	if f.Period.From.IsZero() && !f.Period.Until.IsZero() { // an end alone must not select the failures of earlier months
		f.Period.From = f.Period.Until.Add(-24 * time.Hour)
	}
	return f, err
}

func filterOfGroup(g runquery.FailureGroup, cause string) failedFilter {
	s := g.Selection
	return failedFilter{Workflow: s.Workflow, Cause: cause, CauseID: s.CauseID, Period: startPeriod{From: s.From.UTC(), Until: s.Before.UTC()}}
}

func (f failedFilter) selection(r *pageRequest) runquery.FailedSelection {
	s := runquery.FailedSelection{Workflow: f.Workflow, CauseID: f.CauseID}
	s.From, s.Before = f.Period.bounds(r.now)
	if f.Cause != "" {
		s.HasCause = func(text string) bool { return causes.Matches(text, f.Cause) }
	}
	return s
}

// url returns the URL of the page. extra holds further query parameters as alternating names and values.
func (f failedFilter) url(extra ...string) string {
	return pageURL("failed", append([]string{
		"id", f.ID, "definition", escapeFilterValue(f.Workflow), "cause", escapeFilterValue(f.Cause), "cause-id", f.CauseID,
		"period", f.Period.Preset, "from", f.Period.FromField(), "until", f.Period.UntilField(),
	}, extra...)...)
}

// WithPreset returns the URL of the page with its period replaced by preset, such as "hour".
func (f failedFilter) WithPreset(preset string) string {
	f.Period = startPeriod{Preset: preset}
	return f.url()
}

// WithAllCauses returns the URL of the page without CauseID.
func (f failedFilter) WithAllCauses() string {
	f.CauseID = ""
	return f.url()
}

// failedRunsPage groups failed runs by cause. At the level Administer, it also previews their redo.
type failedRunsPage struct {
	Filter     failedFilter
	Presets    []string
	Conditions []string
	Groups     []failureGroupRow
	MoreGroups int
	IsPartial  bool
	Redo       *redoView
}

type failureGroupRow struct {
	runquery.FailureGroup
	At  timeView
	URL string
}

func (m *monitor) loadFailedRuns(r *pageRequest) (_ loadedPage, err error) {
	r.refresh = autoRefresh{} // a reload could change the set of runs while the operator reviews it
	p := &failedRunsPage{Presets: []string{"hour", "day", "week"}}
	if p.Filter, err = parseFailedFilter(r.query); err != nil {
		return loadedPage{}, err
	}
	page := loadedPage{title: "Failed runs", templateName: "failed_runs", templateData: p}
	if p.Filter.ID != "" {
		page.title = "Redo " + quoteName(p.Filter.ID) + "?"
		err = r.requireLevel(Administer)
	} else {
		err = m.readFailureGroups(r, p)
	}
	if err == nil && r.level >= Administer {
		p.Redo, err = m.previewRedo(r, p.Filter)
	}
	if errors.Is(err, runquery.ErrNoIndexOfFailures) {
		return page, &pageError{Code: http.StatusServiceUnavailable, Title: "An index is missing", Text: m.describeMissingIndexOfFailures()}
	}
	return page, err
}

func (m *monitor) readFailureGroups(r *pageRequest, p *failedRunsPage) error {
	failures, err := m.runs.queries.GroupFailures(r.ctx, p.Filter.selection(r), maxExaminedFailures)
	p.Conditions = p.Filter.Period.describe("failed")
	p.IsPartial = failures.IsPartial
	p.MoreGroups = max(len(failures.Groups)-rowsPerPage, 0)
	for _, g := range failures.Groups[:len(failures.Groups)-p.MoreGroups] {
		g.Cause = cmp.Or(g.Cause, causeUnknown)
		p.Groups = append(p.Groups, failureGroupRow{g, r.newTimeView(g.Latest.FinishedAt), filterOfGroup(g, p.Filter.Cause).url()})
	}
	return err
}
