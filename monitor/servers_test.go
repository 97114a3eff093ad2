package monitor_test

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/imitate"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// newMonitorAt returns a monitor of both stores in the database, on a client for uri.
func newMonitorAt(t *testing.T, uri, database string) http.Handler {
	t.Helper()
	store, events := newStores(t, mongotest.Connect(t, uri), database)
	t.Cleanup(func() { _ = store.Close(t.Context()) })
	return monitor.New(store, monitor.Options{Authorize: monitortest.Operate, Outbox: events})
}

func TestAMissingIndexOnMongoDB9(t *testing.T) {
	t.Parallel()
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	monitortest.SetUpShop(t, client, database)
	require.NoError(t, client.Database(database).Collection("executions").Indexes().DropOne(t.Context(), "stuck_at_id"))
	pages := newMonitorAt(t, imitate.MongoDB9(t, server.Addr(t)), database)
	requireErrorPage(t, monitortest.Get(t, pages, "/?page=stuck"), http.StatusServiceUnavailable, "no index stuck_at_id.")
	require.Equal(t, http.StatusOK, monitortest.Get(t, pages, "/?page=outbox").Code)
}

func TestAtlasErrorsAreExplained(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	for message, words := range map[string]string{imitate.BadAuth: "login failed", imitate.OverQuota: "a limit", imitate.NotAllowed: "lacks a required privilege"} {
		page := monitortest.Get(t, newMonitorAt(t, imitate.Atlas(t, mongotest.ReplicaSet(t).Addr(t), message, "find"), s.Database), "/?page=stuck")
		requireErrorPage(t, page, http.StatusInternalServerError, words)
		require.Contains(t, page.Body, message)
		require.Equal(t, message == imitate.BadAuth, strings.Contains(page.Body, "login"), message)
	}
}

func TestIndexCheckIsRepeatedAfterTimeout(t *testing.T) {
	t.Parallel()
	const maxTimeMSExpired = 50
	server := mongotest.Start(t, mongotest.Options{})
	pages := newMonitorAt(t, server.URI(), "shop")
	mongotest.FailCommand(t, server.Client(), mongotest.FailPoint{Commands: []string{"listIndexes"}, Times: 1, ErrorCode: maxTimeMSExpired})
	monitortest.Get(t, pages, "/?page=stuck")
	requireErrorPage(t, monitortest.Get(t, pages, "/?page=stuck"), http.StatusServiceUnavailable, "Not set up")
}

func TestHighLatencyServer(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "waits for a slow server")
	s := monitortest.NewShop(t)
	for i := range 6 { // the overview needs a dozen commands, and two for each status
		s.Commit(t, &monitortest.Order{Header: mongostore.Header{ID: fmt.Sprint("o-", i), Status: fmt.Sprint("S", i)}}, mongostore.Changes{})
	}
	s.Commit(t, &monitortest.Order{Header: mongostore.Header{ID: "o"}}, mongostore.Changes{Emits: make([]mongostore.Emit, 3)})
	pending, err := s.Store.PendingOutbox(t.Context(), 0)
	require.NoError(t, err)
	form := url.Values{"do": {"give up"}}
	for _, e := range pending {
		form.Add("entry", eventFormKey(e.ExecutionID, e.Seq))
	}
	pages := newMonitorAt(t, imitate.Distant(t, mongotest.ReplicaSet(t).Addr(t)), s.Database)
	t.Run("Page", func(t *testing.T) { require.Equal(t, http.StatusOK, monitortest.Get(t, pages, "/").Code) })
	t.Run("Action", func(t *testing.T) { require.Equal(t, http.StatusSeeOther, post(t, pages, "/", form).Code) })
}

func TestDeadLettersWithLongIDsFitTheirForm(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "renders pages of several MiB")
	const letters = 20
	s := monitortest.NewShop(t)
	id := strings.Repeat("x", 100_000)
	s.Commit(t, &monitortest.Order{Header: mongostore.Header{ID: id}}, mongostore.Changes{Emits: make([]mongostore.Emit, letters)})
	pages := monitor.New(s.Store, operateOnly)
	for _, address := range []string{"/?page=dead", "/?page=execution&id=" + id} {
		pending, err := s.Store.PendingOutbox(t.Context(), 0)
		require.NoError(t, err)
		require.Len(t, pending, letters)
		for _, e := range pending {
			require.NoError(t, s.Store.Bury(t.Context(), e, errors.New("no")))
		}
		for s.CountDeadLetters(t) > 0 {
			var shown []string
			for _, rest := range strings.Split(monitortest.Get(t, pages, address).Body, `name="shown" value="`)[1:] {
				shown = append(shown, rest[:strings.IndexByte(rest, '"')])
			}
			require.Equal(t, http.StatusSeeOther, post(t, pages, address, url.Values{"do": {"requeue"}, "entry": shown, "shown": shown}).Code)
		}
	}
}
