package monitor

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"unicode/utf8"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

// runConfirmations maps the summary of an action on a run to its confirmation message.
var runConfirmations = map[string]string{
	"signalled": "The signal was sent.",
	"cancelled": "The run was asked to cancel. It may still run steps to undo its effects.",
	"resumed":   "If the run had failed or dead-lettered work, it is due again.",
}

func (m *monitor) signalRun(r *pageRequest, selected []string) (string, error) {
	return "signalled", m.controlRun(r, selected, func(id string) error {
		name, payload, formKey := unescapeFilterValue(r.form.Get("name")), r.form.Get("payload"), r.form.Get("key")
		if formKey == "" {
			return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed. The form has no deduplication key."}
		}
		if err := validateJSON(payload); err != nil {
			text := `Nothing was changed. The payload must be one JSON value, such as {"approved": true}, "text" or null.`
			return &pageError{Code: http.StatusBadRequest, Title: "Invalid JSON", Text: text, Detail: err.Error()}
		}
		// A form that was edited before it is submitted again is another signal.
		key := fmt.Sprintf("monitor %x", sha256.Sum256(fmt.Appendf(nil, "%q %q %q", formKey, name, payload)))
		return m.runs.engine.Signal(r.ctx, id, name, json.RawMessage(payload), key)
	})
}

func validateJSON(text string) error {
	if !utf8.ValidString(text) {
		return errors.New("invalid UTF-8")
	}
	return json.Unmarshal([]byte(text), new(json.RawMessage))
}

func (m *monitor) cancelRun(r *pageRequest, selected []string) (string, error) {
	return "cancelled", m.controlRun(r, selected, func(id string) error { return m.runs.engine.Cancel(r.ctx, id) })
}

func (m *monitor) resumeRun(r *pageRequest, selected []string) (string, error) {
	return "resumed", m.controlRun(r, selected, func(id string) error { return m.runs.engine.Resume(r.ctx, id) })
}

// controlRun calls act with the ID of the selected run, and explains the errors of package flow.
func (m *monitor) controlRun(r *pageRequest, selected []string, act func(id string) error) error {
	switch {
	case m.runs == nil:
		return &pageError{Code: http.StatusNotFound, Title: "No runs", Text: "Nothing was changed. The application did not pass the store of a flow.Engine to monitor.New."}
	case len(selected) != 1:
		return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed. The form must name exactly one run."}
	}
	if err := errors.Join(m.runs.err, m.requireExecutionStoreReady(r.ctx)); err != nil {
		return err
	}
	switch err := act(unescapeFilterValue(selected[0])); {
	case errors.Is(err, flow.ErrFinished):
		return &pageError{Code: http.StatusConflict, Title: "Run has finished", Text: "Nothing was changed.", Detail: err.Error()}
	case errors.Is(err, flow.ErrTooManySignals):
		text := "Nothing was changed. A run holds at most 1,000 unread signals, or 1 MiB of them. Send the signal again after the run has read some."
		return &pageError{Code: http.StatusConflict, Title: "Too many unread signals", Text: text, Detail: err.Error()}
	case errors.Is(err, mongostore.ErrInvalid):
		return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()}
	default:
		return err
	}
}
