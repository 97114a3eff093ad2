package monitor

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// maxFormBytes limits the body of a POST request. It is large because a form can submit many long IDs.
const maxFormBytes = 4 << 20

// actionHandlers maps the form field "do" to the function that acts on the selected rows. Each function
// returns a summary such as "requeued 3", from which the next page builds a confirmation. Keep the keys and
// summaries stable, because a browser may still show a page from an earlier release.
var actionHandlers = map[string]func(m *monitor, r *pageRequest, selected []string) (done string, err error){
	"requeue":            (*monitor).requeueEntries,
	"give up":            (*monitor).deadLetterSelectedEntries,
	"requeue deliveries": (*monitor).requeueDeliveries,
	"give up a delivery": (*monitor).deadLetterSelectedDeliveries,
	"signal run":         (*monitor).signalRun,
	"cancel run":         (*monitor).cancelRun,
	"resume run":         (*monitor).resumeRun,
}

// performFormAction performs the action in a POSTed form, and redirects to the page that submitted the form.
func (m *monitor) performFormAction(w http.ResponseWriter, r *http.Request, req *pageRequest) {
	if !m.opts.Actions {
		m.renderError(w, req, &pageError{Code: http.StatusForbidden, Title: "Read-only", Text: "Nothing was changed. The monitor is read-only because Options.Actions is not set."})
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	if err := r.ParseForm(); err != nil {
		m.renderError(w, req, &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()})
		return
	}
	action, selected := actionHandlers[r.PostForm.Get("do")], r.PostForm["entry"]
	if r.PostForm.Has("all") {
		selected = r.PostForm["shown"]
	}
	if action == nil || len(selected) == 0 {
		m.renderError(w, req, &pageError{Code: http.StatusBadRequest, Title: "Nothing selected", Text: "Go back and select at least one row."})
		return
	}
	req.form = r.PostForm
	done, err := action(m, req, selected)
	if err != nil {
		m.renderError(w, req, toPageError(err))
		return
	}
	req.query.Set("done", done)
	w.Header().Set("Location", "?"+req.query.Encode()) // http.Redirect would use the request path, which http.StripPrefix may have shortened
	w.WriteHeader(http.StatusSeeOther)
}

func (m *monitor) requeueEntries(r *pageRequest, selected []string) (string, error) {
	if err := m.requireExecutionStoreReady(r.ctx); err != nil {
		return "", err
	}
	entries, err := decodeEntryFormKeys(selected)
	if err != nil {
		return "", err
	}
	n, err := m.executionStore.Requeue(r.ctx, entries...)
	return fmt.Sprintf("requeued %d", n), err
}

func (m *monitor) deadLetterSelectedEntries(r *pageRequest, selected []string) (string, error) {
	if err := m.requireExecutionStoreReady(r.ctx); err != nil {
		return "", err
	}
	entries, err := decodeEntryFormKeys(selected)
	for _, e := range entries {
		if err == nil {
			err = m.executionStore.Bury(r.ctx, e, errDeadLetteredByOperator)
		}
	}
	return fmt.Sprintf("gave up %d", len(entries)), err
}

// errDeadLetteredByOperator is stored as the cause of an entry that an operator dead-letters in the monitor.
var errDeadLetteredByOperator = errors.New("given up by an operator")

func (m *monitor) requeueDeliveries(r *pageRequest, selected []string) (string, error) {
	if err := m.requireOutboxStoreReady(r.ctx); err != nil {
		return "", err
	}
	ids := make([]string, 0, len(selected))
	for _, id := range selected {
		ids = append(ids, unescapeFilterValue(id))
	}
	n, err := m.outboxStore.Requeue(r.ctx, ids...)
	return fmt.Sprintf("requeued %d", n), err
}

func (m *monitor) deadLetterSelectedDeliveries(r *pageRequest, selected []string) (string, error) {
	if err := m.requireOutboxStoreReady(r.ctx); err != nil {
		return "", err
	}
	for _, id := range selected {
		if err := m.outboxStore.Bury(r.ctx, &outbox.Delivery{ID: unescapeFilterValue(id)}, errDeadLetteredByOperator); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("gave up %d", len(selected)), nil
}

func decodeEntryFormKeys(keys []string) (entries []mongostore.Entry, err error) {
	for _, key := range keys {
		e := decodeEntryIdentityFromForm(key)
		if e == nil {
			return nil, &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed. The form contains an invalid entry key."}
		}
		entries = append(entries, e)
	}
	return entries, nil
}

// actionConfirmationText turns the "done" query parameter into a confirmation message. It returns "" for
// values that no action produces, so that a crafted link cannot put arbitrary text on the page.
func (m *monitor) actionConfirmationText(doneParam string) string {
	if text, ok := runConfirmations[doneParam]; ok && m.runs != nil {
		return text
	}
	var n int
	verb := doneParam[:strings.LastIndex(doneParam, " ")+1]
	if _, err := fmt.Sscanf(doneParam[len(verb):], "%d", &n); err != nil || n < 0 {
		return ""
	}
	subject := "1 entry was"
	if n != 1 {
		subject = fmt.Sprintf("%d entries were", n)
	}
	switch verb {
	case "requeued ":
		return subject + " requeued for delivery."
	case "gave up ":
		return subject + " dead-lettered and can be requeued."
	}
	return ""
}

func (m *monitor) denyCrossOrigin(w http.ResponseWriter, r *http.Request) {
	m.renderError(w, &pageRequest{ctx: r.Context(), now: m.now()}, &pageError{Code: http.StatusForbidden, Title: "Request rejected", Text: "Nothing was changed. The form was submitted from another site. If it was not, make sure that the reverse proxy forwards the Host header unchanged."})
}
