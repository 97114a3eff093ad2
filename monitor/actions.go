package monitor

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
)

// maxFormBytes limits the body of a POST request. It is large because a form can submit many long IDs.
const maxFormBytes = 4 << 20

// formAction acts on the rows that a form has selected.
type formAction struct {
	checkStoreReady func(*monitor, context.Context) error
	// perform returns a summary such as "requeued 3", from which the next page builds its notice.
	perform func(m *monitor, r *pageRequest, selected []string) (done string, err error)
	// describe is set only for a permanent action. It returns the confirmation page, and changes nothing.
	describe func(m *monitor, r *pageRequest, selected []string) (*confirmationPage, error)
}

// formActions maps the form field "do" to its action. Keep the keys and summaries stable, because a browser
// may still show a page from an earlier release.
var formActions = map[string]formAction{
	"requeue":   {(*monitor).requireExecutionStoreReady, (*monitor).requeueEntries, nil},
	"give up":   {(*monitor).requireExecutionStoreReady, (*monitor).deadLetterEntries, nil},
	"discard":   {(*monitor).requireExecutionStoreReady, (*monitor).discardEntries, (*monitor).describeDiscardEntries},
	"retry":     {(*monitor).requireExecutionStoreReady, (*monitor).retryExecutions, nil},
	"interrupt": {(*monitor).requireExecutionStoreReady, (*monitor).interruptExecutions, nil},
	"pause":     {(*monitor).requireExecutionStoreReady, (*monitor).pauseExecutions, nil},
	"resume":    {(*monitor).requireExecutionStoreReady, (*monitor).resumeExecutions, nil},
	"repair":    {(*monitor).requireExecutionStoreReady, (*monitor).repairExecution, (*monitor).describeRepair},

	"requeue deliveries":   {(*monitor).requireOutboxStoreReady, (*monitor).requeueDeliveries, nil},
	"give up a delivery":   {(*monitor).requireOutboxStoreReady, (*monitor).deadLetterDeliveries, nil},
	"discard deliveries":   {(*monitor).requireOutboxStoreReady, (*monitor).discardDeliveries, (*monitor).describeDiscardDeliveries},
	"retry deliveries":     {(*monitor).requireOutboxStoreReady, (*monitor).retryDeliveries, nil},
	"interrupt deliveries": {(*monitor).requireOutboxStoreReady, (*monitor).interruptDeliveries, nil},

	"signal run":    {(*monitor).requireRunsReady, (*monitor).signalRun, nil},
	"cancel run":    {(*monitor).requireRunsReady, (*monitor).cancelRun, nil},
	"resume run":    {(*monitor).requireRunsReady, (*monitor).resumeRun, nil},
	"resume runs":   {(*monitor).requireRunsReady, (*monitor).retryRuns, nil},
	"retry run":     {(*monitor).requireRunsReady, (*monitor).retryRun, nil},
	"terminate run": {(*monitor).requireRunsReady, (*monitor).terminateRun, (*monitor).describeTerminate},

	"restart schedule": {(*monitor).requireRunsReady, (*monitor).restartSchedule, nil},

	"override quota":  {(*monitor).requireRunsReady, (*monitor).changeQuota, (*monitor).describeQuotaChange},
	"remove override": {(*monitor).requireRunsReady, (*monitor).changeQuota, (*monitor).describeQuotaChange},
}

// controlActions are the keys of formActions that need Options.ControlActions.
var controlActions = map[string]bool{
	"retry": true, "interrupt": true, "pause": true, "resume": true, "retry deliveries": true, "interrupt deliveries": true,
	"restart schedule": true, "resume runs": true,
	// These need PermanentActions too. A program that withholds any action does not let its operators lift a limit.
	"override quota": true, "remove override": true,
}

// permissions says which buttons the pages offer.
type permissions struct{ Actions, Control, Permanent bool }

func (m *monitor) permissions() permissions {
	return permissions{m.opts.Actions, m.opts.Actions && m.opts.ControlActions, m.opts.Actions && m.opts.PermanentActions}
}

var (
	errReadOnly = &pageError{
		Code: http.StatusForbidden, Title: "Read-only",
		Text: "Nothing was changed. To allow actions, start “mongostore monitor” with -actions, or set Options.Actions where your application mounts the monitor.",
	}
	errControlActionsDisabled = &pageError{
		Code: http.StatusForbidden, Title: "Control actions are disabled",
		Text: "Nothing was changed. Use the mongostore command, or set Options.ControlActions where your application mounts the monitor.",
	}
	errPermanentActionsDisabled = &pageError{
		Code: http.StatusForbidden, Title: "Permanent actions are disabled",
		Text: "Nothing was changed. Use the mongostore command, or set Options.PermanentActions where your application mounts the monitor.",
	}
)

func invalidFormError(reason string) *pageError {
	return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed. " + reason}
}

// confirmationPage asks whether to perform a permanent action. Its form repeats the request, with "confirmed" set.
type confirmationPage struct {
	Question, Consequence string
	Detail                string // an error that the action remedies
	DeadLetters           deadLetterTable
	Deliveries            deliveryTable
	AsksForReason         bool
	Button                string // empty if there is nothing to confirm
	Selected              []string
	Fields                []namedValue // further fields of the request
	Warning               string       // replaces "This cannot be undone."

	Action, BackURL string
}

// performFormAction performs the action in a POSTed form, and redirects to the page that submitted the form.
// A permanent action that is not yet confirmed gets a confirmation page instead.
func (m *monitor) performFormAction(w http.ResponseWriter, r *http.Request, req *pageRequest) error {
	if !m.opts.Actions {
		return errReadOnly
	}
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	if err := r.ParseForm(); err != nil {
		return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()}
	}
	req.form = r.PostForm
	name, selected := parseActionForm(req.form)
	if bulk := bulkActions[name]; bulk != nil {
		return m.performBulkAction(w, req, bulk)
	}
	action, known := formActions[name]
	switch {
	case !known || len(selected) == 0:
		return &pageError{Code: http.StatusBadRequest, Title: "Nothing selected", Text: "Go back and select at least one row."}
	case controlActions[name] && !m.opts.ControlActions:
		return errControlActionsDisabled
	case action.describe != nil && !m.opts.PermanentActions:
		return errPermanentActionsDisabled
	}
	if err := action.checkStoreReady(m, req.ctx); err != nil {
		return err
	}
	req.query.Del("done")
	if action.describe != nil && req.form.Get("confirmed") != "yes" {
		data, err := action.describe(m, req, selected)
		if err != nil {
			return err
		}
		data.Action, data.BackURL = name, "?"+req.query.Encode()
		m.renderPage(w, req, "confirm", loadedPage{title: data.Question, templateData: data})
		return nil
	}
	done, err := action.perform(m, req, selected)
	if err != nil {
		return err
	}
	req.query.Set("done", m.qualifySummary(req, name, done))
	redirect(w, "?"+req.query.Encode())
	return nil
}

// parseActionForm returns the name of a form's action, and its rows. A button submits only one field, so a button
// that acts on all rows names its action in the field "all". Earlier releases sent "do" as well.
func parseActionForm(form url.Values) (name string, selected []string) {
	if form.Has("all") {
		return cmp.Or(form.Get("do"), form.Get("all")), form["shown"]
	}
	return form.Get("do"), form["entry"]
}

// redirect replaces http.Redirect, which would use the request path that http.StripPrefix may have shortened.
func redirect(w http.ResponseWriter, location string) {
	w.Header().Set("Location", location)
	w.WriteHeader(http.StatusSeeOther)
}

// selectedIDs decodes the IDs of executions or deliveries in a form.
func selectedIDs(selected []string) []string {
	ids := make([]string, len(selected))
	for i, id := range selected {
		ids[i] = unescapeFilterValue(id)
	}
	return ids
}

func (m *monitor) denyCrossOrigin(w http.ResponseWriter, r *http.Request) {
	m.renderError(w, &pageRequest{ctx: r.Context(), now: m.now()}, &pageError{Code: http.StatusForbidden, Title: "Request rejected", Text: "Nothing was changed. The form was submitted from another site. If it was not, make sure that the reverse proxy forwards the Host header unchanged."})
}
