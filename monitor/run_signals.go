package monitor

import (
	"errors"
	"fmt"
	"net/http"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// SignalGroups groups the run's unread signals by name, and returns up to rowsPerPage groups. It returns nil while the snapshot still has a
// signal that the run has read, because that signal would be counted as unread; see setRunValues.
func (p *runPage) SignalGroups() runquery.SignalGroups {
	if len(p.Signals) == 0 {
		return nil
	}
	groups := runquery.GroupSignals(&p.Stored, p.Stored.Signals)
	return groups[:min(len(groups), rowsPerPage)]
}

// UnreadableSignals returns the signals in p.RejectedSignals that were not discarded.
func (p *runPage) UnreadableSignals() []flow.RejectedSignal { return p.filterRejectedSignals(false) }

// DiscardedSignals returns the signals in p.RejectedSignals that were discarded.
func (p *runPage) DiscardedSignals() []flow.RejectedSignal { return p.filterRejectedSignals(true) }

func (p *runPage) filterRejectedSignals(isDiscarded bool) (signals []flow.RejectedSignal) {
	for _, s := range p.RejectedSignals {
		if runformat.IsDiscarded(s.Error) == isDiscarded {
			signals = append(signals, s)
		}
	}
	return signals
}

const noSuchSignalText = "Nothing was changed. The run has no unread signal with this name."

func (m *monitor) describeDiscardSignals(r *pageRequest, selected []string) (*confirmationPage, error) {
	name := unescapeFilterValue(r.form.Get("signal"))
	var groups runquery.SignalGroups
	id, err := m.controlRun(r, selected, func(run *mongostore.Inspection) (_ string, err error) {
		if isFinished(run) {
			return "", fmt.Errorf("%w: %q is %s", flow.ErrFinished, run.Summary.ID, run.Summary.Status)
		}
		groups, err = runquery.SignalsOf(m.runs.engine).ReadUnread(r.ctx, run.Summary.ID)
		return run.Summary.ID, err
	})
	if err != nil {
		return nil, err
	}
	group := groups.Find(name)
	if group.Count == 0 {
		return nil, &pageError{Code: http.StatusConflict, Title: "No such signal", Text: noSuchSignalText}
	}
	signals := pluralize(group.Count, "signal", "signals")
	if group.Unreadable > 0 {
		signals = pluralize(group.Unreadable, "unreadable signal", "unreadable signals")
	}
	consequence := "The run never reads a discarded signal. A held wait can then time out or be cancelled, so the run may undo its actions."
	if group.Unreadable > 0 && group.Count > group.Unreadable {
		consequence = "The run keeps " + pluralize(group.Count-group.Unreadable, "other signal", "other signals") +
			" with this name, such as a corrected one. If that came too late, the wait times out or is cancelled, " +
			"so the run may undo its actions."
	}
	return &confirmationPage{
		Question:    "Discard " + signals + " “" + escapeAndTruncateLine(name) + "” of “" + escapeAndTruncateLine(id) + "”?",
		Consequence: consequence,
		Button:      "Discard " + signals, Selected: selected, Fields: []namedValue{{"signal", escapeFilterValue(name)}, {"token", group.Token}},
	}, nil
}

// discardSignals discards only the signals that the confirmation page has counted, which the form's token identifies. Otherwise it could
// discard a signal with the same name that was sent since then with a corrected payload.
func (m *monitor) discardSignals(r *pageRequest, selected []string) (string, error) {
	name := unescapeFilterValue(r.form.Get("signal"))
	token := r.form.Get("token")
	if token == "" {
		return "", invalidFormError("The form must come from the preview of one run.")
	}
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		foundAny, err := runquery.SignalsOf(m.runs.engine).Discard(r.ctx, run.Summary.ID, name, token)
		switch {
		case errors.As(err, new(runquery.Refusal)):
			text := "Nothing was changed. The run or its signals have changed since the preview. Open the run's page, and check them again."
			return "", &pageError{Code: http.StatusConflict, Title: "Outdated preview", Text: text}
		case foundAny:
			return "signals discarded", err
		}
		return "no such signal", err
	})
}
