package monitor

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// Options configures the monitor. The zero value shows the whole execution store, read-only.
type Options struct {
	// Outbox, if not nil, adds the pages for this outbox store.
	Outbox *outbox.Store
	// Actions lets anyone who can reach the pages requeue dead letters and dead-letter stuck entries.
	Actions bool
	// Payload returns the text to show for stored application data, so that you can redact or format it. It
	// is called concurrently. If Payload is nil, JSON is indented and other data is shown as is. IDs, labels,
	// statuses and errors are not payloads and are always shown.
	Payload func(Payload) string
}

// New returns the monitor's HTTP handler. The handler is safe for concurrent use, and does not contact the
// database until it serves a request. store may be nil to show only Options.Outbox.
func New(store *mongostore.Store, opts Options) http.Handler {
	m := &monitor{opts: opts, executions: admin.ForStore(store), deliveries: admin.ForOutbox(opts.Outbox)}
	guard := http.NewCrossOriginProtection()
	guard.SetDenyHandler(http.HandlerFunc(m.denyCrossOrigin))
	return guard.Handler(m)
}

type monitor struct {
	opts       Options
	executions *admin.Executions // nil if New received no execution store
	deliveries *admin.Deliveries // nil if Options.Outbox is nil

	executionsReady, deliveriesReady atomic.Bool // true once the store's indexes are known to exist
}

// request holds the parts of an HTTP request that pages need, and the store's time when it arrived.
type request struct {
	ctx   context.Context
	query url.Values
	now   time.Time
}

// viewTime pairs t with the time of the request.
func (r *request) viewTime(t time.Time) timeView { return timeView{r.now, t} }

// view is a loaded page, ready to render.
type view struct {
	title string
	code  int // HTTP status; 0 means 200
	data  any // passed to the template that is named after the page
}

// route describes a page. check verifies that its store is configured and set up before load reads its data.
type route struct {
	tab   string // the navigation tab to highlight
	check func(*monitor, context.Context) error
	load  func(*monitor, *request) (view, error)
}

// routes maps the "page" query parameter to its route.
var routes = map[string]route{
	"overview":   {"overview", (*monitor).checkAnyStore, (*monitor).loadOverview},
	"executions": {"executions", (*monitor).checkExecutions, (*monitor).loadExecutions},
	"execution":  {"executions", (*monitor).checkExecutions, (*monitor).loadExecution},
	"stuck":      {"stuck", (*monitor).checkExecutions, (*monitor).loadStuck},
	"dead":       {"dead", (*monitor).checkExecutions, (*monitor).loadDeadLetters},
	"outbox":     {"outbox", (*monitor).checkDeliveries, (*monitor).loadOutbox},
	"failing":    {"outbox", (*monitor).checkDeliveries, (*monitor).loadFailing},
	"deliveries": {"outbox", (*monitor).checkDeliveries, (*monitor).loadDeliveries},
	"delivery":   {"outbox", (*monitor).checkDeliveries, (*monitor).loadDelivery},
}

// ServeHTTP routes by query parameters and ignores the path, so that the handler can be mounted anywhere.
func (m *monitor) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// A page may need a hundred round trips, so it has no deadline. The stores limit each command.
	req := &request{ctx: r.Context(), query: r.URL.Query(), now: m.now()}
	switch {
	case r.Method == http.MethodPost:
		m.handleAction(w, r, req)
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.Header().Set("Allow", "GET, HEAD, POST")
		m.renderError(w, req, &pageError{Code: http.StatusMethodNotAllowed, Title: "Method not allowed", Text: "Use GET for pages and POST for actions."})
	case req.query.Has("file"):
		serveAsset(w, req)
	case req.query.Has("text"):
		m.servePlainText(w, req)
	default:
		m.servePage(w, req)
	}
}

// servePage responds with the requested page, or with an error page.
func (m *monitor) servePage(w http.ResponseWriter, r *request) {
	name := cmp.Or(r.query.Get("page"), "overview")
	rt, known := routes[name]
	if !known {
		m.renderError(w, r, &pageError{Code: http.StatusNotFound, Title: "Page not found", Text: "The URL names a page that does not exist."})
		return
	}
	var v view
	err := rt.check(m, r.ctx)
	if err == nil {
		v, err = rt.load(m, r)
	}
	if err != nil {
		m.renderError(w, r, toPageError(err))
		return
	}
	m.render(w, r, name, v)
}

// now returns the time of the store's clock, which determines whether entries are due.
func (m *monitor) now() time.Time {
	switch {
	case m.executions != nil:
		return m.executions.Now()
	case m.deliveries != nil:
		return m.deliveries.Now()
	}
	return time.Now()
}
