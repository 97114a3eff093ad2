package monitor_test

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/monitortest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
)

// allPages are the addresses of one page of each kind, of a shop that is filled.
var allPages = []string{
	"/", "/?page=executions", "/?page=execution&id=order-1002", "/?page=stuck", "/?page=dead", "/?page=outbox", "/?page=failing", "/?page=deliveries",
	"/?page=delivery&id=mailer:evt-5001", "/?text=state&id=order-1002", "/?text=event&id=mailer:evt-5001",
}

// requireProblem fails unless the answer is a whole page with a code and some words.
func requireProblem(t testing.TB, a monitortest.Answer, code int, words string) {
	t.Helper()
	monitortest.RequireWhole(t, a, words)
	require.Equal(t, code, a.Code, a.Body)
	require.Contains(t, a.Body, words)
}

func TestWhatIsWrongWithAnAddress(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	pages := monitor.New(s.Store, monitor.Options{Outbox: s.Outbox})
	for address, want := range map[string]struct {
		code  int
		words string
	}{
		"/?page=nothing":                        {404, "No such page"},
		"/?page=problem":                        {404, "No such page"},
		"/?text=nothing":                        {404, "No such text"},
		"/?page=execution&id=nobody":            {404, "No such execution"},
		"/?text=state&id=nobody":                {404, "No such execution"},
		"/?page=execution":                      {400, "is empty"},
		"/?page=execution&id=%ff":               {400, "is not UTF-8"},
		"/?page=executions&after=x":             {400, "ListOptions.Cursor"},
		"/?page=stuck&after=x":                  {400, "StuckOptions.Cursor"},
		"/?page=dead&after=x":                   {400, "DeadLetterOptions.Cursor"},
		"/?page=deliveries&after=x":             {400, "ListOptions.Cursor"},
		"/?page=deliveries&status=lost":         {400, "ListOptions.Status"},
		"/?page=delivery&id=mailer:x":           {404, "No such delivery"},
		"/?page=delivery":                       {400, "is empty"},
		"/?text=event&id=mailer:x":              {404, "No such delivery"},
		"/?page=executions&label=" + longName(): {400, "Labels"},
	} {
		requireProblem(t, monitortest.Get(t, pages, address), want.code, want.words)
	}
	require.Equal(t, http.StatusNotFound, monitortest.Get(t, pages, "/?file=frame.html").Code)
	del := monitortest.Ask(t, pages, httptest.NewRequestWithContext(t.Context(), http.MethodDelete, "/", nil))
	requireProblem(t, del, http.StatusMethodNotAllowed, "GET")
	require.Equal(t, "GET, HEAD, POST", del.Header.Get("Allow"))
}

func longName() string { return strings.Repeat("n", 5000) + "=1" }

// A program may have one of the stores, or neither.
func TestOneStoreAlone(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.Fill(t)
	executions, events, nothing := monitor.New(s.Store, monitor.Options{}), monitor.New(nil, monitor.Options{Outbox: s.Outbox}), monitor.New(nil, monitor.Options{})
	require.NotContains(t, monitortest.Get(t, executions, "/").Body, "Outbox")
	requireProblem(t, monitortest.Get(t, executions, "/?page=outbox"), http.StatusNotFound, "No outbox here")
	overview := monitortest.Get(t, events, "/")
	require.Equal(t, http.StatusOK, overview.Code)
	require.Contains(t, overview.Body, "mailer")
	require.NotContains(t, overview.Body, "Executions")
	requireProblem(t, monitortest.Get(t, events, "/?page=stuck"), http.StatusNotFound, "No executions here")
	requireProblem(t, monitortest.Get(t, nothing, "/"), http.StatusNotFound, "Nothing to show")
}

// Without Setup a page would scan collections. It works as soon as Setup was called.
func TestWithoutSetup(t *testing.T) {
	t.Parallel()
	client, database := mongotest.ReplicaSet(t).Database(t)
	store, events := storesOn(t, client, database)
	pages := monitor.New(store, monitor.Options{Outbox: events})
	for _, address := range allPages {
		requireProblem(t, monitortest.Get(t, pages, address), http.StatusServiceUnavailable, "Setup")
	}
	require.NoError(t, store.Setup(t.Context()))
	requireProblem(t, monitortest.Get(t, pages, "/"), http.StatusServiceUnavailable, "Store.Setup of package outbox")
	require.Contains(t, monitortest.Get(t, pages, "/").Body, "Nothing is stuck", "the executions are there all the same")
	require.NoError(t, events.Setup(t.Context()))
	require.Equal(t, http.StatusOK, monitortest.Get(t, pages, "/").Code)
}

func storesOn(t testing.TB, client *mongo.Client, database string) (*mongostore.Store, *outbox.Store) {
	t.Helper()
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	events, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	return store, events
}

// A server that is away, and one that does not answer.
func TestTheDatabaseIsAway(t *testing.T) {
	t.Parallel()
	server := mongotest.Standalone(t)
	_, database := server.Database(t)
	proxy := mongotest.NewProxy(t, server.Addr(t))
	client := mongotest.Connect(t, proxy.URI(), options.Client().SetServerSelectionTimeout(time.Second))
	require.Eventually(t, func() bool { return client.Ping(t.Context(), nil) == nil }, mongotest.Timeout, time.Millisecond)
	store, _ := storesOn(t, client, database)
	require.NoError(t, store.Setup(t.Context()))
	pages := monitor.New(store, monitor.Options{})
	require.Equal(t, http.StatusOK, monitortest.Get(t, pages, "/").Code)

	proxy.OnReply(mongotest.Always(mongotest.Drop))
	requireProblem(t, monitortest.Get(t, pages, "/?page=executions"), http.StatusGatewayTimeout, "The database is slow")
	proxy.OnReply(nil)
	proxy.Refuse(true)
	proxy.CutAll()
	for _, address := range []string{"/", "/?page=execution&id=x"} {
		requireProblem(t, monitortest.Get(t, pages, address), http.StatusServiceUnavailable, "The database is away")
	}
	proxy.Refuse(false)
	require.Eventually(t, func() bool { return monitortest.Get(t, pages, "/").Code == http.StatusOK }, mongotest.Timeout, 100*time.Millisecond)
}

// A user who may read the executions alone sees those, and of the outbox why it is not there.
func TestFewRights(t *testing.T) {
	t.Parallel()
	node := mongotest.Start(t, mongotest.Options{Args: []string{"--auth"}}).Node(0)
	as := func(user string) *mongo.Client {
		return node.Client(options.Client().SetAuth(options.Credential{Username: user, Password: "pw"}))
	}
	run := func(client *mongo.Client, command ...any) {
		t.Helper()
		doc := bson.D{}
		for i := 0; i < len(command); i += 2 {
			doc = append(doc, bson.E{Key: command[i].(string), Value: command[i+1]})
		}
		require.NoError(t, client.Database("admin").RunCommand(t.Context(), doc).Err())
	}
	run(node.Client(), "createUser", "root", "pwd", "pw", "roles", bson.A{"root"})
	store, _ := storesOn(t, as("root"), "shop")
	require.NoError(t, store.Setup(t.Context()))
	_, err := store.Commit(t.Context(), &monitortest.Order{Header: mongostore.Header{ID: "order-1", Status: "NEW"}}, mongostore.Changes{})
	require.NoError(t, err)
	run(as("root"), "createRole", "reader", "roles", bson.A{}, "privileges", bson.A{
		bson.D{{Key: "resource", Value: bson.D{{Key: "db", Value: "shop"}, {Key: "collection", Value: "executions"}}}, {Key: "actions", Value: bson.A{"find"}}},
	})
	run(as("root"), "createUser", "reader", "pwd", "pw", "roles", bson.A{"reader"})
	run(as("root"), "createUser", "nobody", "pwd", "pw", "roles", bson.A{})

	store, events := storesOn(t, as("reader"), "shop")
	pages := monitor.New(store, monitor.Options{Outbox: events, Actions: true})
	for _, address := range []string{"/?page=executions", "/?page=execution&id=order-1", "/?page=stuck", "/?page=dead"} {
		require.Equal(t, http.StatusOK, monitortest.Get(t, pages, address).Code, address)
	}
	overview := monitortest.Get(t, pages, "/")
	requireProblem(t, overview, http.StatusInternalServerError, "The database refuses this")
	require.Contains(t, overview.Body, "Nothing is stuck")
	refused := post(t, pages, "/?page=execution&id=order-1", url.Values{"do": {"give up"}, "entry": {keyOf("order-1", 1)}})
	requireProblem(t, refused, http.StatusInternalServerError, "The database refuses this")

	store, _ = storesOn(t, as("nobody"), "shop")
	requireProblem(t, monitortest.Get(t, monitor.New(store, monitor.Options{}), "/"), http.StatusInternalServerError, "not authorized")
}

// Somebody else has stored what no execution is.
func TestDamagedDocuments(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.Fill(t)
	executions := s.Client.Database(s.Database).Collection("executions")
	for id, damage := range map[string]bson.D{
		"order-1002": {{Key: "outbox", Value: "<b>none</b>"}, {Key: "timers", Value: 7}, {Key: "trace", Value: bson.A{1, "x"}}, {Key: "dead", Value: false}, {Key: "dead_at", Value: 1}},
		"order-1005": {{Key: "version", Value: "one"}, {Key: "data", Value: nil}, {Key: "lease", Value: bson.A{}}, {Key: "labels", Value: 3}},
		"order-1011": {{Key: "data", Value: "{"}, {Key: "updated_at", Value: "now"}, {Key: "parent_id", Value: 1}},
	} {
		_, err := executions.UpdateOne(t.Context(), bson.D{{Key: "_id", Value: id}}, bson.D{{Key: "$set", Value: damage}})
		require.NoError(t, err)
	}
	_, err := executions.InsertMany(t.Context(), []any{bson.D{{Key: "_id", Value: 7}}, bson.D{{Key: "_id", Value: "empty"}}, bson.D{{Key: "_id", Value: "\xff"}, {Key: "version", Value: 1}, {Key: "data", Value: "{}"}}})
	require.NoError(t, err)
	_, err = s.Client.Database(s.Database).Collection("outbox_deliveries").UpdateMany(t.Context(), bson.D{}, bson.D{{Key: "$set", Value: bson.D{{Key: "attempts", Value: "many"}, {Key: "event_id", Value: 5}}}})
	require.NoError(t, err)
	pages := monitor.New(s.Store, monitor.Options{Outbox: s.Outbox, Actions: true})
	for address, a := range monitortest.Visit(t, pages, "http://shop.example/") {
		if !strings.Contains(address, "%FF") && !strings.Contains(address, "page=delivery") && !strings.Contains(address, "text=event") {
			require.Equal(t, http.StatusOK, a.Code, "%s: %.2000s", address, a.Body)
		}
	}
	damaged := monitortest.Get(t, pages, "/?page=execution&id=order-1002")
	require.Contains(t, damaged.Body, "Damaged")
	require.Contains(t, damaged.Body, "&#34;customer&#34;", "what can be read is there")
}

// A state as large as MongoDB takes it: the page shows the beginning, and another all of it.
func TestSixteenMegabytes(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	big := &monitortest.Order{Header: mongostore.Header{ID: "big", Status: "NEW"}, Items: []string{strings.Repeat(`"<&`, 3<<20)}}
	s.Commit(t, big, mongostore.Changes{})
	pages := monitor.New(s.Store, monitor.Options{})
	page := getLate(t, pages, "/?page=execution&id=big")
	require.Equal(t, http.StatusOK, page.Code)
	monitortest.RequireWhole(t, page, "big")
	require.Contains(t, page.Body, "MiB more are not shown")
	require.Less(t, len(page.Body), 1<<20)
	whole := getLate(t, pages, "/?text=state&id=big")
	require.Equal(t, "text/plain; charset=utf-8", whole.Header.Get("Content-Type"))
	require.Greater(t, len(whole.Body), 12<<20)
	require.Less(t, len(getLate(t, pages, "/?page=executions").Body), 1<<20)
}

// getLate asks again while the page says that the database is slow, as it is for what is large on a busy machine.
func getLate(t *testing.T, pages http.Handler, path string) (page monitortest.Answer) {
	t.Helper()
	for range 6 { // of 10 s each
		if page = monitortest.Get(t, pages, path); page.Code != http.StatusGatewayTimeout {
			break
		}
	}
	return page
}

// Where no relay runs nothing fails, and the overview says so all the same.
func TestTheOverviewTellsThatNobodyDelivers(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	pages := monitor.New(s.Store, monitor.Options{})
	s.Commit(t, &monitortest.Order{Header: mongostore.Header{ID: "order-1"}}, mongostore.Changes{Emits: make([]mongostore.Emit, 1)})
	require.Contains(t, monitortest.Get(t, pages, "/").Body, "<h1>Nothing is stuck</h1>")
	s.Clock.Advance(2 * time.Hour)
	late := monitortest.Get(t, pages, "/").Body
	require.Contains(t, late, "<h1>Work waits</h1>")
	require.Contains(t, late, "2 h ago")
}
