package monitor

import (
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// bulkAction acts on the runs that a preview has found.
type bulkAction struct {
	Verb, Label string
	Cancels     bool
	page        string   // the page that has the preview
	statuses    []string // the statuses to search if the filter names none
	appliesTo   func(runquery.Row) bool
	perform     func(*monitor, *pageRequest, bulkTarget) (runOutcome, error)
}

var (
	unfinishedStatuses = []string{runformat.Retrying, runformat.Running, runformat.Waiting}

	bulkCancel = &bulkAction{
		Verb: "cancel", Label: "Cancel", page: "executions", Cancels: true, statuses: unfinishedStatuses,
		appliesTo: func(run runquery.Row) bool { return !run.IsFinished() }, perform: (*monitor).cancelTarget,
	}
	bulkResume = &bulkAction{
		Verb: "resume", Label: "Resume", page: "executions", statuses: append([]string{runformat.Failed}, unfinishedStatuses...),
		appliesTo: needsResume, perform: (*monitor).resumeTarget,
	}
	// bulkActions maps the form field "do" to its action.
	bulkActions = map[string]*bulkAction{
		"cancel" + bulkFormSuffix: bulkCancel, "resume" + bulkFormSuffix: bulkResume, "redo" + bulkFormSuffix: bulkRedo,
	}
)

const bulkFormSuffix = " previewed runs"

// FormName returns the value of the form field "do".
func (a *bulkAction) FormName() string { return a.Verb + bulkFormSuffix }

// statusesFor returns the statuses that the preview searches for, given the filter f. The result is empty if the action cannot change any
// run that matches f.
func (a *bulkAction) statusesFor(f executionFilter) []string {
	switch {
	case len(f.Statuses) == 0:
		return a.statuses
	case !a.Cancels: // keep all of f's statuses, because a run with any status can have dead letters to resume
		return f.Statuses
	}
	return slices.DeleteFunc(slices.Clone(a.statuses), func(s string) bool { return !f.HasStatus(s) })
}

func (a *bulkAction) previewURL(f executionFilter, after string) string {
	return f.listingURL("preview", a.Verb, "after", after)
}

// offeredURL returns the URL of the action's preview. It returns "" if f selects only statuses for which the list offers no such action,
// such as DONE.
func (a *bulkAction) offeredURL(f executionFilter) string {
	if len(f.Statuses) > 0 && !slices.ContainsFunc(a.statuses, f.HasStatus) {
		return ""
	}
	return a.previewURL(f, "")
}

// phraseFor returns the text that an operator must type to confirm the action, or "" if a click is enough. A phrase is needed only to
// cancel with a filter that selects every unfinished run, so that one stray click cannot cancel the whole queue.
func (a *bulkAction) phraseFor(f executionFilter) string {
	if a.Cancels && !f.namesRuns() && !f.Period.IsSet() && len(a.statusesFor(f)) == len(a.statuses) {
		return "cancel all"
	}
	return ""
}

// bulkTarget identifies a previewed run, and distinguishes it from a later run with the same ID.
type bulkTarget struct {
	id, generation string
	startedAt      int64 // in Unix milliseconds; 0 if unknown, or so recent that a new run with this ID could have the same time
	depth          int   // the number of its ancestors in the same preview
}

func newBulkTarget(run runquery.Target, depth int, now time.Time) bulkTarget {
	t := bulkTarget{id: run.ID, generation: run.Generation, depth: depth}
	if startedAt := unixMilli(run.StartedAt); !run.StartedAt.IsZero() && startedAt < now.UnixMilli() {
		t.startedAt = startedAt
	}
	return t
}

// unixMilli converts t to Unix milliseconds. It rounds instead of truncating, because a listing reads the time from a floating-point
// number, which may be slightly below the exact millisecond.
func unixMilli(t time.Time) int64 { return t.Round(time.Millisecond).UnixMilli() }

// is reports whether a stored run is the one that the preview showed, and not a later run that has reused its ID. It accepts an equal
// generation or an equal start time. Comparing only the generation would reject a run that has called ContinueAsNew since the preview,
// because that call changes the generation.
func (t bulkTarget) is(generation string, startedAt time.Time) bool {
	return generation == t.generation || t.startedAt != 0 && unixMilli(startedAt) == t.startedAt
}

// encode returns t as the value of a form field. The ID is in Base64, which a browser submits unchanged. A raw ID could triple in size
// through percent-encoding, and make the form exceed maxFormBytes.
func (t bulkTarget) encode() string {
	return fmt.Sprintf("%d %d %s %s", t.depth, t.startedAt, t.generation, base64.RawURLEncoding.EncodeToString([]byte(t.id)))
}

var errEntryNotFromPreview = invalidFormError(`The field "entry" must come from a preview.`)

func checkEntryCount(values []string) error {
	if len(values) == 0 || len(values) > maxBulkRuns {
		return invalidFormError(fmt.Sprintf(`The field "entry" must name 1 to %s runs.`, groupDigits(maxBulkRuns)))
	}
	return nil
}

// decodeBulkTargets groups the targets by their depth.
func decodeBulkTargets(values []string) (map[int][]bulkTarget, error) {
	if err := checkEntryCount(values); err != nil {
		return nil, err
	}
	byDepth := map[int][]bulkTarget{}
	seen := map[string]bool{}
	for _, value := range values {
		var t bulkTarget
		_, err := fmt.Sscanf(value, "%d %d %s %s", &t.depth, &t.startedAt, &t.generation, &t.id)
		id, idErr := base64.RawURLEncoding.DecodeString(t.id)
		t.id = string(id)
		if err != nil || idErr != nil || seen[t.id] {
			return nil, errEntryNotFromPreview
		}
		byDepth[t.depth] = append(byDepth[t.depth], t)
		seen[t.id] = true
	}
	return byDepth, nil
}

// bulkReportPage says what a bulk action has done.
type bulkReportPage struct {
	Action                     *bulkAction
	Counts                     runOutcomeCounts
	Problems                   []runResult // the first results that have an error
	HasMoreProblems            bool
	Error                      *pageError // why the action is incomplete
	NextURL, AgainURL, BackURL string
}

// performBulkAction applies action to the previewed runs in the form. It responds with a report instead of the usual redirect, because a
// URL cannot carry each run's error.
func (m *monitor) performBulkAction(w http.ResponseWriter, r *pageRequest, action *bulkAction) error {
	if err := m.requireRunsReady(r.ctx); err != nil {
		return err
	}
	if r.query.Get("page") != action.page { // the filter in the URL was checked only for the page that the URL names
		return invalidFormError("The form must be submitted from its preview.")
	}
	if action == bulkRedo {
		return m.performRedo(w, r)
	}
	byDepth, err := decodeBulkTargets(r.form["entry"])
	if err != nil {
		return err
	}
	f, err := m.parseExecutionFilter(r.query)
	if err != nil {
		return err
	}
	if phrase := action.phraseFor(f); phrase != "" && !strings.EqualFold(collapseSpaces(tidy(r.form.Get("phrase"))), phrase) {
		return invalidFormError("To cancel runs without a filter, go back and type “" + phrase + "”.")
	}
	var batch runBatch
	var results []runResult
	// Change parents before their children. If a child were cancelled first, its parent could fail with the child's error, or start another
	// child, before the parent's own cancellation arrived.
	for _, depth := range slices.Sorted(maps.Keys(byDepth)) {
		targets := byDepth[depth]
		first := len(results)
		for _, t := range targets {
			results = append(results, runResult{ID: t.id})
		}
		batch.apply(results[first:], func(i int) (runOutcome, error) { return action.perform(m, r, targets[i]) })
	}
	links := bulkLinks{f.listingURL(), func(after string) string { return action.previewURL(f, after) }}
	m.renderPage(w, r, "executions", newBulkReport(r, action, links, results, firstActionError(results)))
	return nil
}

// bulkLinks holds the URLs to which a report leads.
type bulkLinks struct {
	back    string
	preview func(after string) string
}

// newBulkReport takes the error that has left the action incomplete, if any.
func newBulkReport(r *pageRequest, action *bulkAction, links bulkLinks, results []runResult, err error) loadedPage {
	p := &bulkReportPage{Action: action, Counts: countOutcomes(results), BackURL: links.back}
	page := loadedPage{title: "Nothing was changed", templateName: "runs_report", templateData: p}
	for _, outcome := range []runOutcome{runActionFailed, runNotResumable, runNotRedone} {
		for _, result := range results {
			if result.Outcome == outcome {
				p.Problems = append(p.Problems, result)
			}
		}
	}
	p.HasMoreProblems = len(p.Problems) > rowsPerPage
	p.Problems = p.Problems[:min(len(p.Problems), rowsPerPage)]
	if next := r.form.Get("next"); next != "" {
		p.NextURL = links.preview(next)
	}
	switch {
	case err != nil:
		page.title = "The action is incomplete"
		page.httpStatus = toPageError(err).Code
		p.AgainURL = links.preview(r.query.Get("after"))
		p.Error = toPageError(err)
	case p.Counts.hasChanges() && action.Cancels:
		page.title = "Cancellation requested"
	case p.Counts.hasChanges() && action == bulkRedo:
		page.title = "Runs redone"
	case p.Counts.hasChanges():
		page.title = "Runs resumed"
	}
	return page
}

var errSkipRun = errors.New("the run needs no cancellation")

func (m *monitor) cancelTarget(r *pageRequest, t bulkTarget) (outcome runOutcome, _ error) {
	control := runquery.ControlOf(m.runs.engine)
	err := control.CancelIf(r.ctx, t.id, r.typedReason(), func(workflow, status string, run *runformat.State) error {
		switch {
		case !t.is(run.Generation.Hex(), run.StartedAt):
			outcome = runIsGone
		case runformat.IsSchedule(t.id, workflow), runformat.IsCron(t.id, workflow, run.Input):
			outcome = runIsSchedule
		case t.depth > 0 && run.Parent.Cancelled:
			outcome = runCancelledByParent
		case runformat.IsFinished(status):
			outcome = runAlreadyFinished
		case run.Cancel:
			outcome = runAlreadyCancelled
		default:
			return nil
		}
		return errSkipRun
	})
	switch {
	case err == nil:
		return runCancelled, nil
	case errors.Is(err, errSkipRun):
		return outcome, nil
	case errors.Is(err, mongostore.ErrNotFound):
		return runIsGone, nil
	}
	return runActionFailed, err
}

func (m *monitor) resumeTarget(r *pageRequest, t bulkTarget) (runOutcome, error) {
	found, err := m.runs.queries.FindTargets(r.ctx, []string{t.id})
	switch run, exists := found[t.id]; {
	case err != nil:
		return runActionFailed, err
	case !exists || run.Err == nil && !t.is(run.Generation, run.StartedAt):
		return runIsGone, nil
	default:
		outcome, err := m.applyVerdict(r.ctx, run.Row, runquery.ResumeVerdict(run.Condition()), runResumed)
		if t.depth > 0 && outcome == runHasNothingFailed {
			outcome = runResumedByParent
		}
		return outcome, err
	}
}
