package monitor

import (
	"fmt"
	"io"
	"net/http"
)

// Level says what a request may do. Each level includes the lower ones. See docs/monitor.md#actions for the buttons of each.
type Level int

const (
	// None refuses the request with status 403. It is the zero value. A value that is none of these constants has the same effect.
	None Level = iota
	// View shows all pages, without buttons that change data.
	View
	// Operate adds the buttons that steer work which the application's code then handles: retry, requeue, dead-letter, interrupt, pause,
	// resume, signal, cancel, and restart a schedule.
	Operate
	// Administer adds the buttons that discard data, overrule the application's code, or change all runs that match a filter: discard,
	// terminate, repair, rewind, resolve, accept differences, supply a signal as timely, override a quota, and the bulk actions. Each leads
	// to a page that asks for confirmation.
	Administer
)

// String returns the name of the level in lower case, such as "view".
func (l Level) String() string {
	if l < None || l > Administer {
		return fmt.Sprintf("Level(%d)", int(l))
	}
	return [...]string{"none", "view", "operate", "administer"}[l]
}

// levelOfAction returns the level that an action needs. Exactly the actions of Administer have a confirmation page.
func levelOfAction(isConfirmed bool) Level {
	if isConfirmed {
		return Administer
	}
	return Operate
}

// ServeHTTP is the handler's only entry, so no route can miss its checks.
func (s *site) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if s.authorize == nil {
		refuse(w, "This monitor refuses every request, because the application has not set monitor.Options.Authorize.")
		return
	}
	level := s.authorize(r)
	if level < View || level > Administer {
		refuse(w, "You may not use this monitor. If the application has a login, log in first.")
		return
	}
	req := &pageRequest{ctx: r.Context(), query: r.URL.Query(), level: level}
	if s.crossOrigin.Check(r) != nil { // after Authorize, because an error page names the databases and queues
		s.renderError(w, req, errCrossOrigin)
		return
	}
	s.route(w, r, req)
}

// refuse answers without the pages' layout, which names the databases and queues, and links to assets that would be refused too.
func refuse(w http.ResponseWriter, reason string) {
	setResponseHeaders(w, "text/plain; charset=utf-8")
	w.WriteHeader(http.StatusForbidden)
	_, _ = io.WriteString(w, reason+"\n") // fails only if the client has disconnected
}

var errCrossOrigin = &pageError{
	Code: http.StatusForbidden, Title: "Request rejected",
	Text: "Nothing was changed. The form was submitted from another site. " +
		"If it was not, make sure that the reverse proxy forwards the Host header unchanged.",
}

// requireLevel returns an error page unless the request has at least the needed level.
func (r *pageRequest) requireLevel(needed Level) error {
	if r.level >= needed {
		return nil
	}
	text := fmt.Sprintf("Nothing was changed. This action needs the level “%s”, and you have “%s”. ", needed, r.level) +
		"The level comes from the application's Options.Authorize, or from the flag -level of “mongostore monitor”."
	return &pageError{Code: http.StatusForbidden, Title: "Not allowed", Text: text}
}
