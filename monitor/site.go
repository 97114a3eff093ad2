package monitor

import (
	"cmp"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// site is the whole handler. It consists of parts, each served by a monitor: one for the store and the outbox, and one for each queue. The
// query parameter "queue" selects the part.
type site struct {
	main   *monitor   // has the store and the outbox that New received; either may be missing
	queues []*monitor // includes main if its store holds runs

	authorize   func(*http.Request) Level
	crossOrigin http.CrossOriginProtection
}

// unnamedQueueKey is the value of the query parameter "queue" for the default queue, whose name is empty. An empty value would not work,
// because URLs omit empty parameters. No queue can be named "-".
const unnamedQueueKey = "-"

func newSite(store *mongostore.Store, opts Options) *site {
	s := &site{authorize: opts.Authorize}
	s.main = s.addPart(store, opts)
	s.main.outboxStore = admin.ForOutbox(opts.Outbox)
	for _, e := range opts.Engines {
		if e != nil && !slices.ContainsFunc(s.queues, func(m *monitor) bool { return m.executionStore.Store == e.Store() }) {
			m := s.addPart(e.Store(), opts)
			m.scope = m.runs.key
		}
	}
	return s
}

func (s *site) addPart(store *mongostore.Store, opts Options) *monitor {
	m := &monitor{site: s, opts: opts, executionStore: admin.ForStore(store)}
	m.templates = sync.OnceValue(m.scopeTemplates)
	m.runs = openRunQueue(m.executionStore)
	if m.runs != nil {
		name := cmp.Or(m.runs.name, unnamedQueueKey)
		m.runs.key = name
		for n := 2; s.queueWithKey(m.runs.key) != nil; n++ { // queues of different stores can have the same name, so number them
			m.runs.key = fmt.Sprintf("%s.%d", name, n)
		}
		s.queues = append(s.queues, m)
	}
	return m
}

func (m *monitor) isEmpty() bool { return m.executionStore == nil && m.outboxStore == nil }

// parts returns the parts that have a store.
func (s *site) parts() []*monitor {
	if s.main.isEmpty() || s.main.runs != nil {
		return s.queues
	}
	return append([]*monitor{s.main}, s.queues...)
}

// hasOverview reports whether the site has a part other than main. If so, its first page is an overview of all parts.
func (s *site) hasOverview() bool {
	return slices.ContainsFunc(s.queues, func(m *monitor) bool { return m != s.main })
}

func (s *site) queueWithKey(key string) *monitor {
	if i := slices.IndexFunc(s.queues, func(m *monitor) bool { return m.runs.key == key }); i >= 0 {
		return s.queues[i]
	}
	return nil
}

// sibling returns the part for the named queue that belongs to the same mongostore.Store as m's queue. It returns nil if the site does not
// show that queue. m must hold runs.
func (m *monitor) sibling(queue string) *monitor {
	origin, _ := m.executionStore.Origin()
	for _, other := range m.site.queues {
		if otherOrigin, name := other.executionStore.Origin(); otherOrigin == origin && name == queue {
			return other
		}
	}
	return nil
}

const sitePageName = "all"

// sitePages are the pages that cover all parts. They exist only if site.hasOverview reports true.
var sitePages = map[string]func(*site, *pageRequest) (loadedPage, error){sitePageName: (*site).loadOverview, "search": (*site).loadSearch}

// route passes a request to the part that the query parameter "queue" selects, or serves a page that covers all parts.
func (s *site) route(w http.ResponseWriter, r *http.Request, req *pageRequest) {
	query := req.query
	key := query.Get("queue")
	name := cmp.Or(query.Get("page"), sitePageName)
	isRead := r.Method == http.MethodGet || r.Method == http.MethodHead
	isUnscopedPage := key == "" && isRead && s.hasOverview() && !query.Has("file") && !query.Has("text")
	switch m := s.queueWithKey(key); {
	case m != nil:
		m.checkAndServe(w, r, req)
	case key != "":
		notFound := &pageError{Code: http.StatusNotFound, Title: "Queue not found", Text: "This monitor shows no queue with that name."}
		s.renderError(w, req, notFound)
	case isUnscopedPage && sitePages[name] != nil:
		s.servePage(w, req, name)
	case isUnscopedPage && s.main.lacksPage(name):
		if err := checkQuerySyntax(r.URL.RawQuery); err != nil { // the new URL would lack the malformed parameter
			s.renderError(w, req, toPageError(err))
			return
		}
		redirect(w, s.substituteURL(query))
	default:
		s.main.checkAndServe(w, r, req)
	}
}

// checkAndServe serves a request, unless it has a filter that its list does not understand. The check also covers the list's forms.
func (m *monitor) checkAndServe(w http.ResponseWriter, r *http.Request, req *pageRequest) {
	if err := m.checkFilterParameters(req.query.Get("page"), r.URL.RawQuery); err != nil {
		req.now = m.now()
		m.renderError(w, req, toPageError(err))
		return
	}
	m.serve(w, r, req)
}

// renderError renders an error that concerns no part. It ignores the query, whose notice or search text would be out of place.
func (s *site) renderError(w http.ResponseWriter, r *pageRequest, pageErr *pageError) {
	s.main.renderError(w, &pageRequest{ctx: r.ctx, now: s.main.now(), level: r.level, isSiteWide: s.hasOverview()}, pageErr)
}

func (s *site) servePage(w http.ResponseWriter, req *pageRequest, name string) {
	req.now = s.main.now()
	req.isSiteWide = true
	var page loadedPage
	var err error
	if req.refresh, err = parseAutoRefresh(req.query); err == nil {
		page, err = sitePages[name](s, req)
	}
	switch {
	case err != nil:
		s.main.renderError(w, req, toPageError(err))
	case page.redirectURL != "":
		redirect(w, page.redirectURL)
	default:
		s.main.renderPage(w, req, name, page)
	}
}

// lacksPage reports whether name is a page that queues have, but that m cannot serve because it lacks the required store.
func (m *monitor) lacksPage(name string) bool {
	switch pageRoutes[name].navTabName {
	case "overview", "running":
		return m.isEmpty()
	case "executions", "stuck", "dead":
		return m.executionStore == nil
	case "schedules", "limits":
		return m.runs == nil
	}
	return false
}

// substituteURL returns the URL to redirect to if a request names no queue, and the main part lacks the page. This keeps bookmarks working
// when an application moves from passing one queue's store to New to using Options.Engines.
func (s *site) substituteURL(query url.Values) string {
	switch page := query.Get("page"); {
	case page == "overview":
		query.Set("page", sitePageName)
	case page == "execution" && len(s.queues) > 1:
		query.Set("page", "search")
	default:
		query.Set("queue", cmp.Or(s.queueWithKey(unnamedQueueKey), s.queues[0]).runs.key)
	}
	return "?" + query.Encode()
}

// scopeTemplates returns a copy of the templates whose links and forms lead to pages of m. Go code builds URLs without the parameter
// "queue", and the templates add it by calling scoped.
func (m *monitor) scopeTemplates() *template.Template {
	return template.Must(templates.Clone()).Funcs(template.FuncMap{
		"link":    func(page string, pairs ...string) string { return m.scoped(pageURL(page, pairs...)) },
		"scoped":  m.scoped,
		"command": m.commandLine,
		"scope":   func() string { return m.scope },
		"isQueue": func() bool { return m.runs != nil },
	})
}

// scoped adds m's parameter "queue" to a result of pageURL, unless the URL already names a queue.
func (m *monitor) scoped(address string) string { return withQueue(address, m.scope) }

// foreignURL adds m's queue to a result of pageURL, for a link on a page of another part. Unlike scoped, it names the queue even if m is
// the main part. Otherwise the other part's template would add its own queue to the link. m must hold runs.
func (m *monitor) foreignURL(address string) string { return withQueue(address, m.runs.key) }

func withQueue(address, key string) string {
	address, fragment, hasFragment := strings.Cut(address, "#")
	if query, _ := url.ParseQuery(strings.TrimPrefix(address, "?")); key != "" && !query.Has("queue") {
		query.Set("queue", key)
		address = "?" + query.Encode()
	}
	if hasFragment {
		return address + "#" + fragment
	}
	return address
}
