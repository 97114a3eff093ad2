package monitor

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"net/url"

	"github.com/execstore/mongostore/internal/admin"
)

// maxFormBytes limits the body of a POST request. It is large because a form can submit many long IDs.
const maxFormBytes = 4 << 20

// formAction acts on the rows that a form has selected.
type formAction struct {
	checkStoreReady func(*monitor, context.Context) error
	perform         performFunc
	// describe is set only for an action that needs confirmation, and so the level Administer. It returns the confirmation page, and
	// changes nothing.
	describe func(m *monitor, r *pageRequest, selected []string) (*confirmationPage, error)
}

// performFunc returns a summary such as "requeued 3", from which the next page builds its notice.
type performFunc func(m *monitor, r *pageRequest, selected []string) (done string, err error)

// formActions maps the form field "do" to its action. Keep the keys and summaries stable. Otherwise a button on a page that was
// loaded before a deploy would fail, or its action would show no notice.
var formActions = map[string]formAction{
	"requeue":   {(*monitor).requireExecutionStoreReady, (*monitor).requeueEntries, nil},
	"give up":   {(*monitor).requireExecutionStoreReady, (*monitor).deadLetterEntries, nil},
	"discard":   {(*monitor).requireExecutionStoreReady, (*monitor).discardEntries, (*monitor).describeDiscardEntries},
	"retry":     {(*monitor).requireExecutionStoreReady, changeExecutions("retried", (*admin.Executions).RetryNow), nil},
	"interrupt": {(*monitor).requireExecutionStoreReady, changeExecutions("interrupted", (*admin.Executions).Interrupt), nil},
	"pause":     {(*monitor).requireExecutionStoreReady, changeExecutions("paused", (*admin.Executions).Pause), nil},
	"resume":    {(*monitor).requireExecutionStoreReady, changeExecutions("resumed", (*admin.Executions).Resume), nil},
	"repair":    {(*monitor).requireExecutionStoreReady, (*monitor).repairExecution, (*monitor).describeRepair},

	"requeue deliveries":   {(*monitor).requireOutboxStoreReady, (*monitor).requeueDeliveries, nil},
	"give up a delivery":   {(*monitor).requireOutboxStoreReady, (*monitor).deadLetterDeliveries, nil},
	"discard deliveries":   {(*monitor).requireOutboxStoreReady, discardDeliveries, (*monitor).describeDiscardDeliveries},
	"retry deliveries":     {(*monitor).requireOutboxStoreReady, changeDeliveries("retried", (*admin.Deliveries).RetryNow), nil},
	"interrupt deliveries": {(*monitor).requireOutboxStoreReady, changeDeliveries("interrupted", (*admin.Deliveries).Interrupt), nil},

	"signal run":    {(*monitor).requireRunsReady, (*monitor).signalRun, nil},
	"cancel run":    {(*monitor).requireRunsReady, (*monitor).cancelRun, nil},
	"resume run":    {(*monitor).requireRunsReady, (*monitor).resumeRun, nil},
	"resume runs":   {(*monitor).requireRunsReady, (*monitor).retryRuns, nil},
	"retry run":     {(*monitor).requireRunsReady, (*monitor).retryRun, nil},
	"terminate run": {(*monitor).requireRunsReady, (*monitor).terminateRun, (*monitor).describeTerminate},
	"rewind run":    {(*monitor).requireRunsReady, (*monitor).performRunRepair, (*monitor).describeRunRepair},
	"resolve step":  {(*monitor).requireRunsReady, (*monitor).performRunRepair, (*monitor).describeRunRepair},

	"discard signals":  {(*monitor).requireRunsReady, (*monitor).discardSignals, (*monitor).describeDiscardSignals},
	"restart schedule": {(*monitor).requireRunsReady, (*monitor).restartSchedule, nil},

	"supply signal":      {(*monitor).requireRunsReady, (*monitor).supplySignal, (*monitor).describeSupplySignal},
	"accept differences": {(*monitor).requireRunsReady, (*monitor).acceptDifferences, (*monitor).describeAcceptRun},
	"accept cause":       {(*monitor).requireRunsReady, (*monitor).acceptDifferences, (*monitor).describeAcceptCause},

	"pause workflow":  {(*monitor).requireRunsReady, pauseKind((*monitor).workflowPauses), nil},
	"resume workflow": {(*monitor).requireRunsReady, resumeKind((*monitor).workflowPauses), nil},
	"pause handler":   {(*monitor).requireOutboxStoreReady, pauseKind((*monitor).handlerPauses), nil},
	"resume handler":  {(*monitor).requireOutboxStoreReady, resumeKind((*monitor).handlerPauses), nil},

	"override quota":  {(*monitor).requireRunsReady, (*monitor).changeQuota, (*monitor).describeQuotaChange},
	"remove override": {(*monitor).requireRunsReady, (*monitor).changeQuota, (*monitor).describeQuotaChange},
}

func invalidFormError(reason string) *pageError {
	return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed. " + reason}
}

// confirmationPage asks whether to perform a permanent action. Its form repeats the request, with "confirmed" set.
type confirmationPage struct {
	Question, Consequence string
	Detail                string // the text of the error that the action would fix, such as the damage to repair
	DeadLetters           deadLetterTable
	Deliveries            deliveryTable
	AsksForReason         bool
	Button                string // empty if there is nothing to confirm
	Selected              []string
	Fields                []namedValue // further form fields that the confirmed request must repeat
	Warning               string       // replaces "This cannot be undone."
	Repair                *runRepairView
	Problem               *pageError // the reason why the rewind or resolve in Repair is refused or has failed

	Action, BackURL string
}

// performFormAction performs the action in a POSTed form, and redirects to the page that submitted the form.
// A permanent action that is not yet confirmed gets a confirmation page instead.
func (m *monitor) performFormAction(w http.ResponseWriter, r *http.Request, req *pageRequest) error {
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	if err := r.ParseForm(); err != nil {
		return &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()}
	}
	req.form = r.PostForm
	name, selected := parseActionForm(req.form)
	action, known := formActions[name]
	bulk := bulkActions[name]
	if err := req.requireLevel(levelOfAction(action.describe != nil || bulk != nil)); err != nil {
		return err
	}
	if bulk != nil {
		return m.performBulkAction(w, req, bulk)
	}
	if !known || len(selected) == 0 {
		return &pageError{Code: http.StatusBadRequest, Title: "Nothing selected", Text: "Go back and select at least one row."}
	}
	if err := action.checkStoreReady(m, req.ctx); err != nil {
		return err
	}
	req.query.Del("done")
	var failure *pageError
	if action.describe == nil || req.form.Get("confirmed") == "yes" {
		done, err := action.perform(m, req, selected)
		if err == nil {
			req.query.Set("done", m.qualifySummary(req, name, done))
			redirect(w, "?"+req.query.Encode())
			return nil
		}
		if repeated, ok := errors.AsType[*repeatedSignalPage](err); ok {
			m.renderPage(w, req, "execution", repeated.toPage())
			return nil
		}
		failure = toPageError(err)
		if name != "rewind run" && name != "resolve step" { // after a failed repair, show its form again with the operator's input
			return failure
		}
	}
	data, err := action.describe(m, req, selected)
	if err != nil {
		return err
	}
	data.Action = name
	data.BackURL = "?" + req.query.Encode()
	page := loadedPage{title: data.Question, templateData: data}
	if problem := cmp.Or(failure, data.Problem); problem != nil {
		data.Problem = problem.inWordsOf(m)
		page.httpStatus = problem.Code
	}
	m.renderPage(w, req, "confirm", page)
	return nil
}

// parseActionForm returns the name of a form's action, and the rows to act on. A button for the ticked rows sends its action in the field
// "do". A button for all rows sends it in the field "all" instead, because a button can submit only one field. If a form has both
// fields, "do" names the action.
func parseActionForm(form url.Values) (name string, selected []string) {
	if form.Has("all") {
		return cmp.Or(form.Get("do"), form.Get("all")), form["shown"]
	}
	return form.Get("do"), form["entry"]
}

// redirect sends location unchanged. http.Redirect would resolve it against the request's path, which is wrong if http.StripPrefix or a
// proxy has removed a prefix.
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
