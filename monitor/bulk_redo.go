package monitor

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"time"

	"github.com/execstore/mongostore/internal/runs/runquery"
)

// bulkRedo needs few fields, because package runquery selects and changes its runs.
var bulkRedo = &bulkAction{Verb: "redo", Label: "Redo", page: "failed"}

// redoView is the preview of a redo, with its form.
type redoView struct {
	*runquery.RedoPreview
	Entries          []string // the encoded targets
	FormName, Button string
	NextURL          string
	IsLaterRound     bool
}

func (m *monitor) previewRedo(r *pageRequest, f failedFilter) (_ *redoView, err error) {
	control := runquery.ControlOf(m.runs.engine)
	after := r.query.Get("after")
	v := &redoView{FormName: bulkRedo.FormName(), IsLaterRound: after != ""}
	if f.ID != "" {
		v.RedoPreview, err = m.runs.queries.PreviewRedoOf(r.ctx, control, []string{f.ID})
	} else {
		limits := runquery.RedoLimits{Selected: maxBulkRuns, Examined: maxExaminedFailures}
		v.RedoPreview, err = m.runs.queries.PreviewRedo(r.ctx, control, f.selection(r), after, limits)
	}
	if err != nil {
		return nil, err
	}
	for _, t := range v.Targets {
		v.Entries = append(v.Entries, encodeRedoTarget(t))
	}
	v.Button = bulkRedo.Label + " " + pluralize(len(v.Targets), "run", "runs")
	if v.Next != "" {
		v.NextURL = f.url("after", v.Next)
	}
	return v, nil
}

const redoTargetFormat = "%d %d %d %s"

// encodeRedoTarget has the ID in Base64, as bulkTarget.encode does.
func encodeRedoTarget(t runquery.RedoTarget) string {
	return fmt.Sprintf(redoTargetFormat, t.Kind, t.Version, t.FailedAt.UnixNano(), base64.RawURLEncoding.EncodeToString([]byte(t.ID)))
}

func decodeRedoTargets(values []string) (targets []runquery.RedoTarget, _ error) {
	if err := checkEntryCount(values); err != nil {
		return nil, err
	}
	seen := map[string]bool{}
	for _, value := range values {
		var t runquery.RedoTarget
		var failedAt int64
		_, err := fmt.Sscanf(value, redoTargetFormat, &t.Kind, &t.Version, &failedAt, &t.ID)
		id, idErr := base64.RawURLEncoding.DecodeString(t.ID)
		t.ID = string(id)
		t.FailedAt = time.Unix(0, failedAt)
		if err != nil || idErr != nil || seen[t.ID] || t.Kind != runquery.RedoResumes && t.Kind != runquery.RedoBeginsAgain {
			return nil, errEntryNotFromPreview
		}
		targets = append(targets, t)
		seen[t.ID] = true
	}
	return targets, nil
}

func (m *monitor) performRedo(w http.ResponseWriter, r *pageRequest) error {
	targets, err := decodeRedoTargets(r.form["entry"])
	if err != nil {
		return err
	}
	f, err := parseFailedFilter(r.query)
	if err != nil {
		return err
	}
	var results []runResult
	err = m.runs.queries.RedoAll(r.ctx, runquery.ControlOf(m.runs.engine), targets, func(result runquery.RedoResult) {
		results = append(results, runResult{result.ID, outcomeOfRedo(result), result.Err})
	})
	backURL := f.url()
	if f.ID != "" {
		backURL = pageURL("execution", "id", f.ID)
	} else if f.Period.Until.IsZero() {
		// End the further rounds at the start of this one. Otherwise they would select the runs that were redone and have failed again.
		from, _ := f.Period.bounds(r.now)
		f.Period = startPeriod{From: from.UTC(), Until: r.now.UTC()}
	}
	links := bulkLinks{backURL, func(after string) string { return f.url("after", after) }}
	m.renderPage(w, r, "failed", newBulkReport(r, bulkRedo, links, results, err))
	return nil
}

func outcomeOfRedo(r runquery.RedoResult) runOutcome {
	switch {
	case r.Outcome == runquery.RedoNotAttempted:
		return runNotAttempted
	case r.Outcome == runquery.RedoSkipped:
		return runNotRedone
	case r.Outcome == runquery.RedoUncertain:
		return runActionFailed
	case r.Kind == runquery.RedoResumes:
		return runResumed
	}
	return runBegunAgain
}
