package monitor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/base/textinput"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

func (m *monitor) signalRun(r *pageRequest, selected []string) (string, error) {
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		typedName := cmp.Or(r.form.Get("name"), r.form.Get("other")) // the radio button "Another name" submits an empty "name"
		payload := r.typedJSON("payload")
		formKey := r.form.Get("key")
		if formKey == "" {
			return "", invalidFormError("The form has no deduplication key.")
		}
		if err := validateJSON("payload", payload); err != nil {
			return "", err
		}
		names, err := m.runs.addSentName(r.ctx, runformat.Parse(run.Data).AwaitedSignals(), typedSignal{run.Summary.ID, typedName, payload})
		if err != nil {
			return "", err
		}
		name, err := resolveSignalName(typedName, names)
		if err != nil {
			return "", err
		}
		signal := typedSignal{run.Summary.ID, name, payload}
		if err := m.refuseLateSignal(r, run, name, signal.key(formKey)); err != nil {
			return "", err
		}
		return "signalled", m.runs.sendSignalOnce(r.ctx, signal, formKey, !isFinished(run))
	})
}

// resolveSignalName returns the name of the signal to send. It accepts a name that the run is not waiting for, because the run may wait for
// it later. It rejects such a name if it looks like a mistake, because the signal would stay unread.
func resolveSignalName(typed string, awaited []string) (string, error) {
	if slices.Contains(awaited, typed) {
		return typed, nil
	}
	for _, name := range awaited {
		if signalFieldValue(name) == typed {
			return name, nil
		}
	}
	if i := slices.IndexFunc(awaited, func(name string) bool { return strings.EqualFold(name, typed) }); i >= 0 {
		return "", invalidFormError("Signal names are case-sensitive, and the run waits for “" + escapeAndTruncateLine(awaited[i]) + "”.")
	}
	if tidy(typed) != typed {
		return "", invalidFormError("Remove the spaces, quotes or invisible characters around the name of the signal.")
	}
	return typed, nil
}

// signalFieldValue returns a signal's name as the value of a form field. It escapes a name with line breaks, which a text field would drop.
func signalFieldValue(name string) string {
	if strings.ContainsAny(name, "\r\n") {
		return escapeFilterValue(name)
	}
	return name
}

// typedJSON returns the text of a form field without the white space that JSON allows around a value.
func (r *pageRequest) typedJSON(field string) string {
	return strings.Trim(r.form.Get(field), " \t\r\n")
}

func validateJSON(field, value string) error {
	err := textinput.ValidateJSON(value)
	if err == nil {
		return nil
	}
	text := "Nothing was changed. The " + field + ` must be one JSON value, such as {"approved": true}, "text" or null.`
	return &pageError{Code: http.StatusBadRequest, Title: "Invalid JSON", Text: text, Detail: err.Error()}
}

func (r *pageRequest) typedReason() string { return admin.TrimInvisible(r.form.Get("reason")) }

func (m *monitor) cancelRun(r *pageRequest, selected []string) (string, error) {
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		err := m.runs.engine.CancelWith(r.ctx, run.Summary.ID, r.typedReason())
		if runformat.Parse(run.Data).Cancel {
			return "already asked", err
		}
		return "cancelled", err
	})
}

func (m *monitor) resumeRun(r *pageRequest, selected []string) (string, error) {
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		verdict := runquery.ResumeVerdict(runquery.ConditionOf(run))
		switch {
		case verdict == runquery.SkipHealthy:
			return "nothing failed", nil
		case verdict == runquery.SkipFinished:
			verdict = runquery.Reopen // call Engine.Resume anyway, so that its error explains why the run cannot be resumed
		case !verdict.ChangesRun():
			return countOutcomes([]runResult{{Outcome: skipOutcomes[verdict]}}).summary(), nil
		}
		err := verdict.Apply(r.ctx, runquery.ControlOf(m.runs.engine), run.Summary.ID)
		if !run.Summary.PausedAt.IsZero() {
			return "still paused", err
		}
		return "resumed", err
	})
}

func isFinished(e *mongostore.Inspection) bool { return !e.Summary.FinishedAt.IsZero() }

func (m *monitor) describeTerminate(r *pageRequest, selected []string) (*confirmationPage, error) {
	consequence := "The run fails at once, without undoing its effects, and cannot be resumed. " +
		"Its attached children, such as those from StartChild, are cancelled. " +
		"To let the run undo its effects, cancel it instead, or wait if it is already undoing them."
	id, err := m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		if isScheduleRun(run) {
			consequence = "This stops the schedule: it starts no more runs until it is restarted. The runs that it has started continue."
		} else if runformat.IsCron(run.Summary.ID, run.Summary.DefinitionID, runformat.Parse(run.Data).Input) {
			consequence = "This deletes the schedule, and only the application can set it again. The runs that it has started continue."
		}
		if isFinished(run) {
			return "", fmt.Errorf("%w: %q is %s", flow.ErrFinished, run.Summary.ID, run.Summary.Status)
		}
		warning, err := m.warnOfParents(r, run.Summary.ID)
		consequence = strings.TrimSpace(consequence + " " + warning)
		return run.Summary.ID, err
	})
	return &confirmationPage{
		Question: "Terminate “" + escapeAndTruncateLine(id) + "”?", Button: "Terminate", AsksForReason: true, Selected: selected,
		Consequence: consequence,
	}, err
}

func (m *monitor) terminateRun(r *pageRequest, selected []string) (string, error) {
	return m.controlRun(r, selected, func(run *mongostore.Inspection) (string, error) {
		reason := "terminated by an operator"
		if typed := r.typedReason(); typed != "" {
			reason += ": " + typed
		}
		return "terminated", m.runs.engine.Terminate(r.ctx, run.Summary.ID, reason)
	})
}

// checkNoRunIsStranded returns an error if discarding the dead letters of run would make a run wait forever. The waiting run is either run
// itself, or a parent that needs its result.
func (m *monitor) checkNoRunIsStranded(ctx context.Context, run *mongostore.Inspection) error {
	waiting, _, err := m.executionStore.RunThatNeedsEntriesOf(ctx, run)
	if waiting == "" {
		return err
	}
	text := fmt.Sprintf("Nothing was changed. Without the dead letter, the run “%s” would wait forever. Requeue the dead letter, or terminate that run.", escapeAndTruncateLine(waiting))
	return &pageError{Code: http.StatusConflict, Title: "A run needs this dead letter", Text: text}
}

// controlRun reads the one selected run and calls act with it. It converts common errors of package flow to error pages.
func (m *monitor) controlRun(r *pageRequest, selected []string, act func(run *mongostore.Inspection) (string, error)) (string, error) {
	if len(selected) != 1 {
		return "", invalidFormError("The form must name exactly one run.")
	}
	run, err := m.executionStore.Inspect(r.ctx, unescapeFilterValue(selected[0]))
	if err != nil {
		return "", err
	}
	if run.Summary.Err != nil {
		return "", run.Summary.Err
	}
	switch result, err := act(run); {
	case errors.Is(err, flow.ErrFinished):
		return "", &pageError{Code: http.StatusConflict, Title: "Run has finished", Text: "Nothing was changed.", Detail: err.Error()}
	case errors.Is(err, flow.ErrTooManySignals):
		text := "Nothing was changed. A run holds at most 1,000 unread signals, or 1 MiB of them. Send the signal again after the run has read some."
		return "", &pageError{Code: http.StatusConflict, Title: "Too many unread signals", Text: text, Detail: err.Error()}
	case errors.Is(err, mongostore.ErrInvalid):
		return "", &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()}
	default:
		return result, err
	}
}
