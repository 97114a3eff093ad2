package monitor_test

import (
	"html"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/monitortest"
)

var rowIDPattern = regexp.MustCompile(`<tr><td><a class="id" [^>]*>([^<]*)`)

// listedIDs returns the IDs in the first column of a page, separated by "|".
func listedIDs(t testing.TB, h http.Handler, address string) string {
	t.Helper()
	page := monitortest.Get(t, h, address)
	require.Equal(t, http.StatusOK, page.Code, "%s: %s", address, page.Body)
	var ids []string
	for _, row := range rowIDPattern.FindAllStringSubmatch(page.Body, -1) {
		ids = append(ids, html.UnescapeString(row[1]))
	}
	return strings.Join(ids, "|")
}

func fillTypedNames(t testing.TB) (*monitortest.Shop, http.Handler) {
	t.Helper()
	s := monitortest.NewShop(t)
	for _, e := range [][2]string{{"order-1", "WAITING"}, {"order-2", "FAILED"}, {" padded ", "on hold"}, {"padded", "NEW"}, {"50%25", "NEW"}, {"it's", "NEW"}, {"a:1", "NEW"}} {
		id, status := e[0], e[1]
		s.Commit(t, &monitortest.Order{Header: mongostore.Header{ID: id, Status: status, DefinitionID: "Def-" + status}, Owner: "bob", Customer: id}, mongostore.Changes{})
	}
	s.Publish(t, outbox.Message{ID: "e", Type: "paid", Key: "k 1", Payload: 1, Handlers: []string{"Mailer"}})
	return s, monitor.New(s.Store, monitor.Options{Outbox: s.Outbox})
}

func filterURL(page, param, typed string) string {
	return "/?page=" + page + "&" + param + "=" + url.QueryEscape(typed)
}

func TestFiltersUnderstandTypedInput(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	_, pages := fillTypedNames(t)
	for _, c := range [][3]string{
		{"prefix", "  order-1\r\n", "order-1"}, {"prefix", "\ufefford\u200ber-1\u00a0", "order-1"}, {"prefix", "'order-1'", "order-1"},
		{"prefix", ` "order-1"`, "order-1"}, {"prefix", "“order-1”", "order-1"}, {"prefix", "ord\n er-1", "order-1"}, {"prefix", `'it'\''s'`, "it's"},
		{"prefix", " padded ", " padded "}, {"prefix", "padded  ", "padded"}, {"prefix", `" padded "`, " padded "}, {"prefix", "50%25", "50%25"},
		{"status", "WAITING, FAILED", "order-1|order-2"}, {"status", " WAITING FAILED ", "order-1|order-2"}, {"status", "on hold", " padded "},
		{"status", "on hold, FAILED,", " padded |order-2"}, {"status=WAITING&status", "FAILED", "order-1|order-2"},
		{"definition", " Def-FAILED ", "order-2"}, {"label", "customer = order-1", "order-1"}, {"label", "owner=bob, customer='order-2'", "order-2"},
		{"label", "customer= padded ", " padded "}, {"label", "customer=50%25", "50%25"}, {"label", "'customer=order-1'", "order-1"},
	} {
		require.Equal(t, c[2], listedIDs(t, pages, filterURL("executions", c[0], c[1])), "%q", c)
	}
	for param, typed := range map[string]string{"handler": " Mailer ", "key": "'k 1'\n", "type": "paid\u200b", "status": " Pending"} {
		require.Equal(t, "e", listedIDs(t, pages, filterURL("deliveries", param, typed)), param)
	}
	for _, c := range [][4]string{
		{filterURL("executions", "status", "waiting"), "No execution has the status “waiting”. Did you mean WAITING?", "WAITING", "order-1"},
		{filterURL("executions", "status", "FAILED, waiting"), "Did you mean WAITING?", "WAITING", "order-1|order-2"},
		{filterURL("executions", "definition", "def-failed "), "Did you mean Def-FAILED?", "Def-FAILED", "order-2"},
		{filterURL("deliveries", "handler", "mailer"), "Did you mean Mailer?", "Mailer", "e"},
		{filterURL("executions", "label", "bob"), "A label has the form name=value"},
		{filterURL("executions", "label", "=bob"), "A label has the form name=value"},
		{filterURL("executions", "label", "owner=Bob"), "Labels are case-sensitive"},
		{filterURL("executions", "definition", "Def-NEW, Def-FAILED"), "takes one definition"},
		{filterURL("executions", "prefix", "outbox:nobody:1"), "ID starts with “outbox:nobody:1”"},
	} {
		require.Contains(t, visibleText(t, pages, c[0]), c[1])
		if _, hint, _ := strings.Cut(monitortest.Get(t, pages, c[0]).Body, "Did you mean"); c[2] != "" {
			require.Equal(t, c[3], listedIDs(t, pages, linkURL(hint, c[2])))
		}
	}
}

func TestSearchFindsEntryAndDeliveryIDs(t *testing.T) {
	t.Parallel()
	s, pages := fillTypedNames(t)
	for _, e := range []mongostore.Entry{
		mongostore.OutboxEntry{ExecutionID: "a:1", Seq: 7}, mongostore.SpawnEntry{ParentID: "a:1", Seq: 7},
		mongostore.Timer{ExecutionID: "a:1", Path: "p", FireAt: s.Clock.Now()}, mongostore.Timer{ExecutionID: "a:1", Path: "p:2:q", FireAt: s.Clock.Now()},
	} {
		reply := monitortest.Get(t, pages, filterURL("executions", "prefix", " '"+e.EntryID()+"' "))
		require.Equal(t, "?id=a%3A1&page=execution", reply.Header.Get("Location"), e.EntryID())
	}
	require.Equal(t, "?id=Mailer%3Ae&page=delivery", monitortest.Get(t, pages, filterURL("executions", "prefix", "Mailer:e ")).Header.Get("Location"))
	for _, malformed := range []string{"outbox:", "timeout:1", "timeout:a:9223372036854775807", "spawn::1"} {
		require.Empty(t, listedIDs(t, pages, filterURL("executions", "prefix", malformed)))
	}
}

func TestFiltersDropNoValueSilently(t *testing.T) {
	t.Parallel()
	_, pages := fillTypedNames(t)
	twice := filterURL("executions", "label", "customer=order-1, customer=order-2")
	require.Empty(t, listedIDs(t, pages, twice))
	require.Contains(t, visibleText(t, pages, twice), "The filter takes one value for each label.")
	require.Equal(t, "order-2", listedIDs(t, pages, "/?page=executions&label=customer%3Dorder-1&label=customer%3Dorder-2"), "the form replaces a label")
	for _, query := range []string{"status=dead&status=pending", "status=dead,+pending"} {
		requireErrorPage(t, monitortest.Get(t, pages, "/?page=deliveries&"+query), http.StatusBadRequest, "one status")
	}
}

// Each value costs several queries.
func TestTheNumberOfFilterValuesIsLimited(t *testing.T) {
	t.Parallel()
	_, pages := fillTypedNames(t)
	for _, query := range []string{strings.Repeat("&status=NEW", 101), strings.Repeat("&label=a%3Db", 101), strings.Repeat("&status=a,b,c,d,e,f,g,h,i,j", 11)} {
		requireErrorPage(t, monitortest.Get(t, pages, "/?page=executions"+query), http.StatusBadRequest, "at most 100")
	}
}
