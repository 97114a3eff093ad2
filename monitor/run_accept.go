package monitor

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// DifferenceCounts returns the differences that block the run, if an operator can accept them.
func (p *runPage) DifferenceCounts() []runquery.DifferenceCount {
	return runquery.DifferencesByRun{p.ID: p.Stored.CurrentDifferences()}.Count()
}

// AcceptedCounts returns the differences that an operator has accepted.
func (p *runPage) AcceptedCounts() []runquery.DifferenceCount {
	return runquery.DifferencesByRun{p.ID: p.Stored.CurrentAccepted().All}.Count()
}

// decodeRunState decodes as much of a run's snapshot as it can. The methods of flow.Engine report any damage.
func decodeRunState(run *mongostore.Inspection) *runformat.State {
	state := new(runformat.State)
	_ = json.Unmarshal(run.Data, state)
	return state
}

// readDifferences returns the differences that block a run. A run that no longer exists has none.
func (m *monitor) readDifferences(ctx context.Context, id string) ([]runformat.Difference, error) {
	run, err := m.executionStore.Inspect(ctx, id)
	switch {
	case errors.Is(err, mongostore.ErrNotFound):
		return nil, nil
	case err != nil:
		return nil, err
	}
	return decodeRunState(run).CurrentDifferences(), nil
}

func (m *monitor) describeAcceptRun(r *pageRequest, selected []string) (*confirmationPage, error) {
	id, err := m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) { return run.Summary.ID, nil })
	if err != nil {
		return nil, err
	}
	return m.describeAcceptance(r, selected, []string{id})
}

// describeAcceptCause previews the first runs in the selected group of causes.
func (m *monitor) describeAcceptCause(r *pageRequest, selected []string) (*confirmationPage, error) {
	group := unescapeFilterValue(selected[0])
	var ids []string
	for row, err := range m.runs.queries.AllRetrying(r.ctx) {
		if err != nil {
			return nil, err
		}
		if d := row.Difference(); d.IsAcceptable && truncateBytes(d.Group, maxCausePatternBytes) == group {
			ids = append(ids, row.ID)
		}
		if len(ids) == maxDisplayedCount {
			break
		}
	}
	page, err := m.describeAcceptance(r, selected, ids)
	if err == nil && len(ids) == maxDisplayedCount {
		page.Consequence += " More runs may have this cause, so repeat the action afterwards."
	}
	return page, err
}

func (m *monitor) describeAcceptance(r *pageRequest, selected, ids []string) (*confirmationPage, error) {
	differences := make([][]runformat.Difference, len(ids))
	errs := callConcurrently(len(ids), func(i int) (err error) {
		differences[i], err = m.readDifferences(r.ctx, ids[i])
		return err
	})
	if err := cmp.Or(errs...); err != nil {
		return nil, err
	}
	runs := runquery.DifferencesByRun{}
	for i, id := range ids {
		if len(differences[i]) > 0 {
			runs[id] = differences[i]
		}
	}
	if len(runs) == 0 {
		text := "Nothing was changed. No selected run is blocked by a difference. " + runquery.NoDifferencesHint
		return nil, &pageError{Code: http.StatusConflict, Title: "Nothing to accept", Text: text}
	}
	subject := pluralize(len(runs), "run", "runs")
	page := &confirmationPage{Consequence: runquery.AcceptanceWarning, Button: "Accept for " + subject, Selected: selected}
	for _, id := range slices.Sorted(maps.Keys(runs)) {
		page.Fields = append(page.Fields, namedValue{"run", runquery.DifferencesByRun{id: runs[id]}.Token() + " " + escapeFilterValue(id)})
		if len(runs) == 1 {
			subject = "“" + escapeAndTruncateLine(id) + "”"
		}
	}
	page.Question = "Accept the differences of " + subject + "?"
	for _, c := range runs.Count() {
		page.Detail += fmt.Sprintf("%s × %s\n", groupDigits(c.Count), c.Text)
	}
	return page, nil
}

// acceptDifferences accepts the differences of the runs that the confirmation page has listed, each with the token of its differences.
func (m *monitor) acceptDifferences(r *pageRequest, _ []string) (string, error) {
	fields := sortedSet(r.form["run"])
	if len(fields) == 0 || len(fields) > maxDisplayedCount {
		return "", invalidFormError("The form must come from a preview.")
	}
	results := make([]runResult, len(fields))
	tokens := make([]string, len(fields))
	for i, field := range fields {
		token, id, _ := strings.Cut(field, " ")
		tokens[i] = token
		results[i].ID = unescapeFilterValue(id)
	}
	new(runBatch).apply(results, func(i int) (runOutcome, error) { return m.acceptPreviewed(r.ctx, results[i].ID, tokens[i]) })
	counts := countOutcomes(results)
	accepted := "The differences of " + pluralize(counts[runRetried], "run", "runs") + " were accepted. "
	if err := firstActionError(results); err != nil {
		problem := *toPageError(err)
		problem.Text = accepted + "The action then failed, so repeat it for the other runs."
		return "", &problem
	}
	if changed := counts[runNotResumable]; changed > 0 {
		text := accepted + pluralize(changed, "run has", "runs have") + " other differences than in the preview. Check those again."
		return "", &pageError{Code: http.StatusConflict, Title: "Outdated preview", Text: text}
	}
	return "accepted " + strconv.Itoa(counts[runRetried]), nil
}

// acceptPreviewed returns runRetried if it has accepted the run's differences, and runNotResumable if they have changed.
func (m *monitor) acceptPreviewed(ctx context.Context, id, token string) (runOutcome, error) {
	stored, err := m.readDifferences(ctx, id)
	switch {
	case err != nil:
		return runActionFailed, err
	case len(stored) == 0:
		return runHasNothingFailed, nil
	case token != (runquery.DifferencesByRun{id: stored}).Token():
		return runNotResumable, nil
	}
	var differences []flow.Difference
	for _, d := range stored {
		differences = append(differences, flow.Difference(d))
	}
	switch err := m.runs.engine.AcceptDifferences(ctx, id, differences); {
	case errors.As(err, new(runquery.Refusal)):
		return runNotResumable, nil
	case errors.Is(err, flow.ErrFinished), errors.Is(err, mongostore.ErrNotFound):
		return runHasNothingFailed, nil
	case err != nil:
		return runActionFailed, err
	}
	return runRetried, nil
}
