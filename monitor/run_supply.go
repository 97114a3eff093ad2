package monitor

import (
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/runs/runquery"
)

// SuppliableSignals returns the names of the signals that an operator can supply as timely.
func (p *runPage) SuppliableSignals() []string {
	if !p.Stored.HasHeldWait() {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(p.SignalNames), func(name string) bool {
		_, err := runquery.PlanSupply(p.ID, &p.Stored, name, time.Time{}) // the time affects no refusal
		return err != nil
	})
}

// refuseLateSignal returns an error page if the run's held wait would ignore a new signal, and the run has not had its key.
func (m *monitor) refuseLateSignal(r *pageRequest, run *mongostore.Inspection, name, key string) error {
	if !decodeRunState(run).IsLateForHeldWait(name, r.now) {
		return nil
	}
	if isRepeat, err := m.runs.queries.HasHadSignal(r.ctx, run.Summary.ID, name, key); err != nil || isRepeat {
		return err
	}
	text := "Nothing was sent. The held wait would ignore the signal, because it has expired or the run is cancelled. " +
		"Use “Supply as timely” on the run's page, which needs the level “administer”."
	return &pageError{Code: http.StatusConflict, Title: "The signal would be late", Text: text}
}

func (m *monitor) describeSupplySignal(r *pageRequest, selected []string) (page *confirmationPage, _ error) {
	name := unescapeFilterValue(r.form.Get("signal"))
	payload := r.typedJSON("payload")
	if err := validateJSON("payload", payload); err != nil {
		return nil, err
	}
	_, err := m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		id := run.Summary.ID
		plan, err := runquery.PlanSupply(id, decodeRunState(run), name, r.now)
		if err != nil {
			return "", supplyRefusalPage(err)
		}
		// Share the key with the form that sends a signal, unless that key is used up although the wait is held.
		key := typedSignal{id, name, payload}.key(r.form.Get("key"))
		isUsed, err := m.runs.queries.HasHadSignal(r.ctx, id, name, key)
		if isUsed {
			key += " " + plan.Token
		}
		shown := escapeAndTruncateLine(collapseSpaces(payload))
		notes := append([]string{"The wait reads the payload " + shown + " as if it had come in time."}, plan.Notes...)
		if run.Summary.ParentID != "" {
			notes = append(notes, "If the run's parent has stopped waiting for it, the parent may still undo its own actions.")
		}
		page = &confirmationPage{
			Question:    "Supply the signal “" + escapeAndTruncateLine(name) + "” to “" + escapeAndTruncateLine(id) + "” as timely?",
			Consequence: strings.Join(notes, " "), Button: "Supply the signal", Selected: selected,
			Fields: []namedValue{{"signal", escapeFilterValue(name)}, {"payload", payload}, {"key", key}, {"token", plan.Token}},
		}
		return "", err
	})
	return page, err
}

func (m *monitor) supplySignal(r *pageRequest, selected []string) (string, error) {
	payload := r.typedJSON("payload")
	key := r.form.Get("key")
	token := r.form.Get("token")
	if key == "" || token == "" {
		return "", invalidFormError("The form must come from the preview of one run.")
	}
	if err := validateJSON("payload", payload); err != nil {
		return "", err
	}
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		name := unescapeFilterValue(r.form.Get("signal"))
		err := runquery.SignalsOf(m.runs.engine).Supply(r.ctx, run.Summary.ID, name, json.RawMessage(payload), key, token)
		if !run.Summary.PausedAt.IsZero() {
			return "supplied but paused", supplyRefusalPage(err)
		}
		return "supplied", supplyRefusalPage(err)
	})
}

// supplyRefusalPage turns a runquery.Refusal into an error page, and returns any other err unchanged.
func supplyRefusalPage(err error) error {
	if errors.As(err, new(runquery.Refusal)) {
		text := "Nothing was changed. Open the run's page, and check its signals again."
		return &pageError{Code: http.StatusConflict, Title: "The signal cannot be supplied", Text: text, Detail: err.Error()}
	}
	return err
}
