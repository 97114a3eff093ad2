package monitor

import (
	"cmp"
	"context"
	"html/template"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// Options configures the monitor. Only Authorize is required.
type Options struct {
	// Authorize returns what a request may do. It is called once for each request, concurrently, before the monitor reads anything. A page
	// shows only the buttons of its request's level. If Authorize is nil, every request is refused with status 403.
	Authorize func(*http.Request) Level
	// Outbox, if not nil, adds the pages for this outbox store.
	Outbox *outbox.Store
	// Engines adds the pages for the queue of each engine. The engines need not be running. Nil elements and repeated
	// queues are ignored. The first page then summarizes the store, the outbox and all queues.
	Engines []*flow.Engine
	// Payload returns the text to show for stored application data, so that you can redact or format it. It
	// is called concurrently. If Payload is nil, JSON is indented and other data is shown as is. IDs, labels,
	// statuses, errors, the keys of requests and the reasons of cancellations are not payloads and are always shown.
	// With a custom Codec, the State of a run has only the size of each encoded value.
	// See docs/monitor.md#hiding-sensitive-data.
	Payload func(Payload) string
}

// New returns the monitor's HTTP handler. The handler is safe for concurrent use, and does not contact the
// database until it serves a request. store may be nil to show only Options.Outbox and Options.Engines. It may also be the
// result of flow.Engine.Store.
func New(store *mongostore.Store, opts Options) http.Handler { return newSite(store, opts) }

// monitor serves the pages of one part of a site. A part is either one queue, or the store that New received together with the outbox.
type monitor struct {
	site           *site
	opts           Options
	scope          string // the query parameter "queue" of the part's URLs; empty for the main part
	templates      func() *template.Template
	executionStore *admin.Executions // nil if the part has no execution store
	outboxStore    *admin.Deliveries // nil if the part has no outbox
	runs           *runQueue         // nil unless the execution store holds runs

	executionIndexesExist, outboxIndexesExist atomic.Bool  // true once the store's indexes are known to exist
	limitsExist, schedulesExist               atomic.Bool  // true once the queue is known to have limits, or schedules
	schedulesCheckedInMinute                  atomic.Int64 // the time of the last check for schedules, in Unix minutes
}

// pageRequest holds the parts of an HTTP request that pages need. now is the time at which the request
// arrived, read from the store's clock.
type pageRequest struct {
	ctx   context.Context
	query url.Values
	form  url.Values // the body of a POST request
	now   time.Time
	level Level

	isSiteWide  bool // the page covers all parts
	showsRuns   bool // the executions are runs of package flow
	refresh     autoRefresh
	definitions map[string]string // caches the definition ID of each execution that the page has read; see previewPayload
	elsewhere   findingList       // links to what the page would show if it covered the other stores and queues
}

func (r *pageRequest) newTimeView(t time.Time) timeView { return timeView{r.now, t} }

// loadedPage is a page whose data has been read and that is ready to render.
type loadedPage struct {
	title        string
	httpStatus   int    // 0 means 200
	templateName string // "" means the name of the page
	templateData any    // passed to the template
	redirectURL  string // if set, the response is a redirect to this URL instead of a page
}

// pageRoute describes how to serve a page. checkStoreReady verifies that the page's store is configured and
// has its indexes. loadPage then reads the data.
type pageRoute struct {
	navTabName      string // the navigation tab to highlight
	checkStoreReady func(*monitor, context.Context) error
	loadPage        func(*monitor, *pageRequest) (loadedPage, error)
}

// pageRoutes maps the "page" query parameter to its route.
var pageRoutes = map[string]pageRoute{
	"overview":   {"overview", (*monitor).requireAnyStoreConfigured, (*monitor).loadOverview},
	"executions": {"executions", (*monitor).requireExecutionStoreReady, (*monitor).loadExecutions},
	"execution":  {"executions", (*monitor).requireExecutionStoreReady, (*monitor).loadExecution},
	"paused":     {"executions", (*monitor).requireExecutionStoreReady, (*monitor).loadPaused},
	"finished":   {"executions", (*monitor).requireExecutionStoreReady, (*monitor).loadFinished},
	"pauses":     {"overview", (*monitor).requireAnyStoreConfigured, (*monitor).loadPauses},
	"running":    {"running", (*monitor).requireAnyStoreConfigured, (*monitor).loadInProgress},
	"stuck":      {"stuck", (*monitor).requireExecutionStoreReady, (*monitor).loadStuckExecutions},
	"failed":     {"stuck", (*monitor).requireRunsReady, (*monitor).loadFailedRuns},
	"dead":       {"dead", (*monitor).requireExecutionStoreReady, (*monitor).loadDeadLetters},
	"search":     {"", (*monitor).requireAnyStoreConfigured, (*monitor).loadSearch},
	"schedules":  {"schedules", (*monitor).requireRunsReady, (*monitor).loadSchedules},
	"limits":     {"limits", (*monitor).requireRunsReady, (*monitor).loadLimits},
	"outbox":     {"outbox", (*monitor).requireOutboxStoreReady, (*monitor).loadOutbox},
	"failing":    {"outbox", (*monitor).requireOutboxStoreReady, (*monitor).loadFailingDeliveries},
	"deliveries": {"outbox", (*monitor).requireOutboxStoreReady, (*monitor).loadDeliveries},
	"delivery":   {"outbox", (*monitor).requireOutboxStoreReady, (*monitor).loadDelivery},
}

// serve routes by query parameters and ignores the path, so that the handler can be mounted anywhere.
func (m *monitor) serve(w http.ResponseWriter, r *http.Request, req *pageRequest) {
	// There is no overall timeout, because a page may need a hundred queries. Each query has a timeout.
	req.now = m.now()
	req.showsRuns = m.runs != nil
	switch {
	case r.Method == http.MethodPost:
		if err := m.performFormAction(w, r, req); err != nil {
			m.renderError(w, req, toPageError(err))
		}
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.Header().Set("Allow", "GET, HEAD, POST")
		m.renderError(w, req, &pageError{Code: http.StatusMethodNotAllowed, Title: "Method not allowed", Text: "Use GET for pages and POST for actions."})
	case req.query.Has("file"):
		serveAsset(w, req)
	case req.query.Has("text"):
		m.servePayloadAsPlainText(w, req)
	default:
		m.servePage(w, req)
	}
}

func (m *monitor) servePage(w http.ResponseWriter, r *pageRequest) {
	name := cmp.Or(r.query.Get("page"), "overview")
	rt, known := pageRoutes[name]
	if !known {
		m.renderError(w, r, &pageError{Code: http.StatusNotFound, Title: "Page not found", Text: "The URL names a page that does not exist."})
		return
	}
	switch page, err := m.loadPage(r, rt); {
	case err != nil:
		m.renderError(w, r, toPageError(err))
	case page.redirectURL != "":
		redirect(w, m.scoped(page.redirectURL))
	default:
		m.checkForOptionalTabs(r.ctx)
		m.renderPage(w, r, name, page)
	}
}

func (m *monitor) loadPage(r *pageRequest, rt pageRoute) (_ loadedPage, err error) {
	// Parse the refresh interval first, so that an error page reloads too. A page that is left open then recovers by itself after an outage.
	if r.refresh, err = parseAutoRefresh(r.query); err != nil {
		return loadedPage{}, err
	}
	if err := rt.checkStoreReady(m, r.ctx); err != nil {
		return loadedPage{}, err
	}
	return rt.loadPage(m, r)
}

// now reads the store's clock, so that the pages and the store agree on which work is due.
func (m *monitor) now() time.Time {
	switch {
	case m.executionStore != nil:
		return m.executionStore.Now()
	case m.outboxStore != nil:
		return m.outboxStore.Now()
	case len(m.site.queues) > 0:
		return m.site.queues[0].now()
	}
	return time.Now()
}
