package monitor_test

import (
	"errors"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

func newSitePages(s *monitortest.Site, further ...*flow.Engine) http.Handler {
	opts := allActions
	opts.Outbox, opts.Engines = s.Outbox, append(s.Engines(), further...)
	return monitor.New(s.Store, opts)
}

func TestSiteOverviewListsEveryProblem(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	pages := newSitePages(s)
	requireText(t, pages, "/", "All Store and outbox Queues (default) imports", "Nothing is stuck", "Queue imports | ok")
	s.FillProblems(t)
	require.Regexp(t, "4 problems need attention Default queue 1 run is blocked by a bug .*nil map.* "+
		"Default queue 3 runs have a step that keeps failing POST .*Overloaded.* Default queue The schedule “nightly” has stopped .*"+
		"Queue imports Runs with the key “acme” have waited 16 min for the limit “imports” "+
		"The paused run “acme-1” holds a slot. 3 waiting.*"+
		"1 run is retrying after a recent failure.*Store and outbox \\| ok.*Default queue \\| 3 problems \\| 0 \\| 5 \\| 4 \\| 0",
		requireText(t, pages, "/"))
	require.NotContains(t, requireText(t, pages, linkTo(t, pages, "/", "1 run is blocked"), "invoice-7 | invoice | blocked"), "chat-1")
	require.NotContains(t, requireText(t, pages, linkTo(t, pages, "/", "3 runs have"), "chat-1 | chat | ask model"), "invoice-7")
	requireText(t, pages, linkTo(t, pages, "/", "Runs with the key “acme”"), "Override the quota of the key acme",
		"Started acme-1 | acme | import | WAITING paused | 16 min ago acme-2 | acme")
	requireText(t, pages, linkTo(t, pages, "/", "The schedule"), "nightly")
	requireText(t, pages, "/?queue=-&page=dead", "Overview Runs In progress Stuck Dead letters Schedules")
	requireText(t, pages, "/?queue=imports&page=dead", "Overview Runs In progress Stuck Dead letters Limits")
}

func TestSiteOverviewIsNotWellIfAnythingIsUnchecked(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	notSetUp, err := flow.New(s.Store, flow.Options{Queue: "fresh"})
	require.NoError(t, err)
	client, err := mongo.Connect(options.Client().ApplyURI(mongotest.ReplicaSet(t).URI()))
	require.NoError(t, err)
	require.NoError(t, client.Disconnect(t.Context()))
	unreadable := monitortest.OpenRuns(t, client, "gone", nil)

	for _, pages := range []http.Handler{newSitePages(s), monitor.New(s.Store, allActions), monitor.New(s.Orders.Engine.Store(), allActions)} {
		request := httptest.NewRequest(http.MethodGet, "/", nil)
		for want, r := range map[string]*http.Request{
			"no privilege":        request.WithContext(admin.WithUnlistedQueues(t.Context(), "no privilege")),
			"may not read events": request.WithContext(admin.WithUnreadableStore(t.Context(), "events")),
		} {
			require.Regexp(t, "(?s)<h1>Not everything could be checked</h1>.*"+want, monitortest.Do(t, pages, r).Body)
		}
	}
	requireFailedOverview(t, newSitePages(s, notSetUp), "1 problem needs attention", "The queue is not set up", `"status good">ok`)
	s.Orders.Start(t, "bug", nil, func(*flow.Context, any) (any, error) { panic("bug") })
	pages := newSitePages(s, unreadable.Engine)
	requireFailedOverview(t, pages, "2 problems need attention", "The queue cannot be read", "1 run is blocked", "The charts lack")
	requireText(t, pages, "/?page=search&id=bug", "Where this ID exists", "in gone.2 cannot be read")
	pages = monitor.New(nil, monitor.Options{Authorize: monitortest.View, Engines: []*flow.Engine{unreadable.Engine}})
	requireFailedOverview(t, pages, "The queue cannot be read")

	store, err := mongostore.New(client, mongostore.Config{Database: "gone"})
	require.NoError(t, err)
	pages = monitor.New(store, monitor.Options{Authorize: monitortest.View, Engines: s.Engines()})
	requireFailedOverview(t, pages, "The store cannot be read", "1 run is blocked")
	box, err := outbox.New(client, outbox.Config{Database: "gone"})
	require.NoError(t, err)
	pages = monitor.New(s.Store, monitor.Options{Authorize: monitortest.View, Outbox: box, Engines: s.Engines()})
	requireFailedOverview(t, pages, "The outbox cannot be read", "1 run is blocked")
}

// requireFailedOverview checks that the first page has an error status, and still shows the texts.
func requireFailedOverview(t *testing.T, pages http.Handler, want ...string) {
	t.Helper()
	page := monitortest.Get(t, pages, "/")
	require.GreaterOrEqual(t, page.Code, http.StatusInternalServerError)
	for _, text := range want {
		require.Contains(t, page.Body, text)
	}
}

func TestSiteRoutes(t *testing.T) {
	t.Parallel()
	s := monitortest.NewSite(t)
	s.Commit(t, &monitortest.Order{Header: mongostore.Header{ID: "order-1"}}, mongostore.Changes{})
	s.Orders.Start(t, "both", nil, waitForGo)
	s.Imports.Start(t, "both", nil, waitForGo)
	s.Imports.Start(t, "only", nil, waitForGo)
	all, queues := newSitePages(s), monitor.New(nil, monitor.Options{Authorize: monitortest.Operate, Engines: s.Engines()})
	for _, c := range []struct {
		pages      http.Handler
		from, want string
	}{
		{all, "?page=search&id=+only+", "?id=only&page=execution&queue=imports"},
		{all, "?page=search&id=order-1", "?id=order-1&page=execution"},
		{all, "?page=search&id=", "?page=all"},
		{all, "?page=limits", "?page=limits&queue=-"},
		{queues, "?page=stuck", "?page=stuck&queue=-"},
		{queues, "?page=overview", "?page=all"},
		{queues, "?page=execution&id=only", "?id=only&page=search"},
	} {
		require.Equal(t, c.want, monitortest.Get(t, c.pages, "/"+c.from).Header.Get("Location"), c.from)
	}
	requireText(t, queues, "/", "All Queues (default) imports", "Nothing is stuck")
	requireText(t, all, "/?page=search&id=both", "Where this ID exists both Default queue The run “both” Queue imports The run “both”")
	requireText(t, all, "/?page=search&id=%ff%00", "ID not found")
	requireText(t, all, "/?page=overview", "Executions by status")
	requireText(t, all, "/?page=executions", "order-1")
	requireErrorPage(t, monitortest.Get(t, queues, "/?queue=other"), http.StatusNotFound, "Queue not found")
	requireErrorPage(t, monitortest.Get(t, queues, "/?queue=-&page=execution&id=only"), http.StatusNotFound, "Run not found")
	requireErrorPage(t, post(t, queues, "/", url.Values{"do": {"cancel run"}, "entry": {"both"}}), http.StatusNotFound, "Nothing was changed")
	require.NotContains(t, monitortest.Get(t, monitor.New(s.Orders.Engine.Store(), allActions), "/").Body, `aria-label="Stores and queues"`)
}

var (
	switcherPattern   = regexp.MustCompile(`(?s)<nav class="parts".*?</nav>|<aside class="elsewhere">.*?</aside>`)
	anchorPattern     = regexp.MustCompile(`<a [^>]*href="(\?[^"]*)"`)
	anyFormPattern    = regexp.MustCompile(`(?s)<form([^>]*)>.*?</form>`)
	storeWordsPattern = regexp.MustCompile(`(?i)execution|definition|\bentr(y|ies)\b|\bwake\b|\bhandler`)
)

func TestLinksAndFormsStayInTheirQueue(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	s := monitortest.NewSite(t)
	s.FillProblems(t)
	for _, runs := range []*monitortest.Runs{s.Orders, s.Imports} {
		for _, name := range monitortest.OddNames(t) {
			name = name[:min(len(name), 1000)]
			runs.Start(t, name, nil, func(*flow.Context, any) (any, error) { panic(errors.New(name)) })
		}
	}
	pages := newSitePages(s)
	seen, next := map[string]bool{}, []string{"?queue=-", "?queue=imports"}
	for ; len(next) > 0; next = next[1:] {
		from, err := url.Parse(next[0])
		require.NoError(t, err)
		query := from.Query()
		// One page of each kind is enough, but all of its links are checked.
		kind := fmt.Sprint(query["queue"], query["page"], len(query), query.Has("refresh"), len(query.Get("id")+query.Get("group"))%3)
		if seen[kind] || len(query) > 4 {
			continue
		}
		seen[kind] = true
		page := monitortest.Get(t, pages, "/?"+from.RawQuery)
		require.Equal(t, http.StatusOK, page.Code, "%s: %.3000s", from, page.Body)
		if !query.Has("text") {
			require.NotRegexp(t, "<script|<img|<!--|</style|ZgotmplZ", page.Body, from)
			next = append(next, requireScoped(t, from, page.Body)...)
		}
	}
	require.Greater(t, len(seen), 30)
	require.NotRegexp(t, "<script|<img|<!--|</style|ZgotmplZ|\u202e", monitortest.Get(t, pages, "/").Body)
}

// requireScoped checks that the links and forms outside the switcher and "Elsewhere" keep the queue of a page, and returns the links.
func requireScoped(t *testing.T, from *url.URL, body string) (links []string) {
	t.Helper()
	queue := from.Query().Get("queue")
	body = switcherPattern.ReplaceAllString(body, "")
	for _, m := range anchorPattern.FindAllStringSubmatch(body, -1) {
		to, err := url.Parse(html.UnescapeString(m[1]))
		require.NoError(t, err)
		require.Equal(t, []string{queue}, to.Query()["queue"], "%s links to %s", from, to)
		links = append(links, to.String())
	}
	for _, form := range anyFormPattern.FindAllStringSubmatch(body, -1) {
		if strings.Contains(form[1], "action=") {
			require.Contains(t, form[1], "queue="+queue, from)
		}
		if !strings.Contains(form[1], `method="post"`) {
			require.Contains(t, form[0], `name="queue" value="`+queue+`"`, from)
		}
	}
	return links
}
