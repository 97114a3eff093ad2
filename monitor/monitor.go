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

// Options say what the pages show and what they allow. With the zero value they show everything of the
// store of executions, and change nothing.
type Options struct {
	// Outbox is a store of package outbox to show as well. Nil: none.
	Outbox *outbox.Store
	// Actions lets everybody who sees the pages requeue dead letters, and give up what is stuck.
	Actions bool
	// Payload gives the text to show for what your program has stored, to hide it or to format it. It is
	// called concurrently. Nil shows JSON with line breaks, and other data as it is. Ids, labels, statuses
	// and errors are no payloads, and are always shown.
	Payload func(Payload) string
}

// New gives the handler of the pages. It is safe for concurrent use, and asks the servers for nothing until
// it is asked for a page. store may be nil where there is only Options.Outbox to show.
func New(store *mongostore.Store, opts Options) http.Handler {
	m := &monitor{opts: opts, executions: admin.ForStore(store), deliveries: admin.ForOutbox(opts.Outbox)}
	guard := http.NewCrossOriginProtection()
	guard.SetDenyHandler(http.HandlerFunc(m.denyForeign))
	return guard.Handler(m)
}

type monitor struct {
	opts       Options
	executions *admin.Executions // nil: not to be shown
	deliveries *admin.Deliveries // nil: not to be shown

	executionsReady, deliveriesReady atomic.Bool // Setup was called
}

// request is one request for a page.
type request struct {
	ctx   context.Context
	query url.Values
	now   time.Time
}

// at is a time as it looks at the moment of the request.
func (r *request) at(t time.Time) moment { return moment{r.now, t} }

// view is what a page shows.
type view struct {
	title string
	code  int // 0: all is well
	data  any // for the template, which has the name of the page
}

// page reads one page, from stores that are set up.
type page struct {
	tab   string // the main page that it belongs to
	check func(*monitor, context.Context) error
	read  func(*monitor, *request) (view, error)
}

// pages are by their name in the query.
var pages = map[string]page{
	"overview":   {"overview", (*monitor).checkAny, (*monitor).overview},
	"executions": {"executions", (*monitor).checkExecutions, (*monitor).listExecutions},
	"execution":  {"executions", (*monitor).checkExecutions, (*monitor).execution},
	"stuck":      {"stuck", (*monitor).checkExecutions, (*monitor).stuck},
	"dead":       {"dead", (*monitor).checkExecutions, (*monitor).deadLetters},
	"outbox":     {"outbox", (*monitor).checkDeliveries, (*monitor).outbox},
	"failing":    {"outbox", (*monitor).checkDeliveries, (*monitor).failing},
	"deliveries": {"outbox", (*monitor).checkDeliveries, (*monitor).listDeliveries},
	"delivery":   {"outbox", (*monitor).checkDeliveries, (*monitor).delivery},
}

// ServeHTTP never looks at the path, so that it does not matter where it is mounted.
func (m *monitor) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	// A page may need a hundred round trips, so it has no deadline. The stores limit each command.
	asked := &request{ctx: r.Context(), query: r.URL.Query(), now: m.now()}
	switch {
	case r.Method == http.MethodPost:
		m.act(w, r, asked)
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.Header().Set("Allow", "GET, HEAD, POST")
		m.fail(w, asked, &problem{Code: http.StatusMethodNotAllowed, Title: "Not like this", Text: "Pages are read by GET, and actions are done by POST."})
	case asked.query.Has("file"):
		serveFile(w, asked)
	case asked.query.Has("text"):
		m.text(w, asked)
	default:
		m.page(w, asked)
	}
}

// page answers with a whole page: what was asked for, or what is wrong.
func (m *monitor) page(w http.ResponseWriter, r *request) {
	name := cmp.Or(r.query.Get("page"), "overview")
	page, known := pages[name]
	if !known {
		m.fail(w, r, &problem{Code: http.StatusNotFound, Title: "No such page", Text: "The address names a page that does not exist."})
		return
	}
	var v view
	err := page.check(m, r.ctx)
	if err == nil {
		v, err = page.read(m, r)
	}
	if err != nil {
		m.fail(w, r, problemOf(err))
		return
	}
	m.render(w, r, name, v)
}

// now is the time of the store, by which things are due.
func (m *monitor) now() time.Time {
	switch {
	case m.executions != nil:
		return m.executions.Now()
	case m.deliveries != nil:
		return m.deliveries.Now()
	}
	return time.Now()
}
