package monitor

import (
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// maxFormBytes limits the body of a POST request. It leaves room for a page of entries with long IDs.
const maxFormBytes = 4 << 20

// actions maps the form's "do" value to its handler. A handler receives the selected rows and returns the
// value of the "done" query parameter. Both values are part of the compatibility promise.
var actions = map[string]func(m *monitor, r *request, selected []string) (done string, err error){
	"requeue":            (*monitor).requeue,
	"give up":            (*monitor).bury,
	"requeue deliveries": (*monitor).requeueDeliveries,
	"give up a delivery": (*monitor).buryDeliveries,
}

// handleAction performs the action in a POSTed form, and redirects to the page that submitted the form.
func (m *monitor) handleAction(w http.ResponseWriter, r *http.Request, req *request) {
	if !m.opts.Actions {
		m.renderError(w, req, &pageError{Code: http.StatusForbidden, Title: "Read-only", Text: "Nothing was changed. The monitor is read-only because Options.Actions is not set."})
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
	if err := r.ParseForm(); err != nil {
		m.renderError(w, req, &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed.", Detail: err.Error()})
		return
	}
	action, selected := actions[r.PostForm.Get("do")], r.PostForm["entry"]
	if r.PostForm.Has("all") {
		selected = r.PostForm["shown"]
	}
	if action == nil || len(selected) == 0 {
		m.renderError(w, req, &pageError{Code: http.StatusBadRequest, Title: "Nothing selected", Text: "Go back and select at least one row."})
		return
	}
	done, err := action(m, req, selected)
	if err != nil {
		m.renderError(w, req, toPageError(err))
		return
	}
	req.query.Set("done", done)
	w.Header().Set("Location", "?"+req.query.Encode()) // http.Redirect would add the path, which lacks its prefix behind http.StripPrefix
	w.WriteHeader(http.StatusSeeOther)
}

func (m *monitor) requeue(r *request, selected []string) (string, error) {
	if err := m.checkExecutions(r.ctx); err != nil {
		return "", err
	}
	entries, err := decodeFormKeys(selected)
	if err != nil {
		return "", err
	}
	n, err := m.executions.Requeue(r.ctx, entries...)
	return fmt.Sprintf("requeued %d", n), err
}

func (m *monitor) bury(r *request, selected []string) (string, error) {
	if err := m.checkExecutions(r.ctx); err != nil {
		return "", err
	}
	entries, err := decodeFormKeys(selected)
	for _, e := range entries {
		if err == nil {
			err = m.executions.Bury(r.ctx, e, errBuriedByOperator)
		}
	}
	return fmt.Sprintf("gave up %d", len(entries)), err
}

var errBuriedByOperator = errors.New("given up by an operator")

func (m *monitor) requeueDeliveries(r *request, selected []string) (string, error) {
	if err := m.checkDeliveries(r.ctx); err != nil {
		return "", err
	}
	ids := make([]string, 0, len(selected))
	for _, id := range selected {
		ids = append(ids, unescapeFilter(id))
	}
	n, err := m.deliveries.Requeue(r.ctx, ids...)
	return fmt.Sprintf("requeued %d", n), err
}

func (m *monitor) buryDeliveries(r *request, selected []string) (string, error) {
	if err := m.checkDeliveries(r.ctx); err != nil {
		return "", err
	}
	for _, id := range selected {
		if err := m.deliveries.Bury(r.ctx, &outbox.Delivery{ID: unescapeFilter(id)}, errBuriedByOperator); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("gave up %d", len(selected)), nil
}

func decodeFormKeys(keys []string) (entries []mongostore.Entry, err error) {
	for _, key := range keys {
		e := decodeFormKey(key)
		if e == nil {
			return nil, &pageError{Code: http.StatusBadRequest, Title: "Invalid form", Text: "Nothing was changed. The form contains an invalid entry key."}
		}
		entries = append(entries, e)
	}
	return entries, nil
}

// actionNotice turns the "done" query parameter into a confirmation message. It returns "" for values that no
// action produces, so that a crafted link cannot put arbitrary text on the page.
func actionNotice(query string) string {
	var n int
	verb := query[:strings.LastIndex(query, " ")+1]
	if _, err := fmt.Sscanf(query[len(verb):], "%d", &n); err != nil || n < 0 {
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

// denyCrossOrigin responds to the requests that http.CrossOriginProtection rejects.
func (m *monitor) denyCrossOrigin(w http.ResponseWriter, r *http.Request) {
	m.renderError(w, &request{ctx: r.Context(), now: m.now()}, &pageError{Code: http.StatusForbidden, Title: "Request rejected", Text: "Nothing was changed. The form was submitted from another site. If it was not, make sure that the reverse proxy forwards the Host header unchanged."})
}
