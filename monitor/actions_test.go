package monitor_test

import (
	"encoding/base64"
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/monitortest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
)

// post sends a form as a browser does from the page itself.
func post(t testing.TB, h http.Handler, address string, form url.Values) monitortest.Answer {
	t.Helper()
	return postFrom(t, h, address, form, "same-origin")
}

func postFrom(t testing.TB, h http.Handler, address string, form url.Values, site string) monitortest.Answer {
	t.Helper()
	r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, address, strings.NewReader(form.Encode()))
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	r.Header.Set("Sec-Fetch-Site", site)
	return monitortest.Ask(t, h, r)
}

// keyOf names an event as the forms do.
func keyOf(id string, seq int64) string {
	return base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, `{"Kind":"event","ID":%q,"Seq":%d}`, id, seq))
}

var keys = regexp.MustCompile(`name="(entry|shown)" value="([^"]+)"`)

// chosen are the rows of a page that a form can name.
func chosen(body, name string) (all []string) {
	for _, m := range keys.FindAllStringSubmatch(body, -1) {
		if m[1] == name {
			all = append(all, html.UnescapeString(m[2]))
		}
	}
	return all
}

func TestActions(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.FillOddly(t)
	pages := http.StripPrefix("/ops", monitor.New(s.Store, monitor.Options{Outbox: s.Outbox, Actions: true}))
	before := s.Dead(t)
	letters := chosen(monitortest.Get(t, pages, "/ops/?page=dead").Body, "entry")
	require.Len(t, letters, len(monitortest.OddNames))

	done := post(t, pages, "/ops/?page=dead", url.Values{"do": {"requeue"}, "entry": letters[:1]})
	require.Equal(t, http.StatusSeeOther, done.Code, done.Body)
	require.Equal(t, "?done=requeued+1&page=dead", done.Header.Get("Location"))
	require.Contains(t, monitortest.Get(t, pages, "/ops/"+done.Header.Get("Location")).Body, "1 entry was requeued")
	require.Equal(t, before-1, s.Dead(t))

	done = post(t, pages, "/ops/?page=dead", url.Values{"do": {"requeue"}, "shown": letters, "all": {"yes"}})
	require.Equal(t, "?done=requeued+19&page=dead", done.Header.Get("Location"))
	require.Zero(t, s.Dead(t))

	for i, name := range monitortest.OddNames {
		address := "/ops/?page=execution&id=" + url.QueryEscape(name)
		stuck := chosen(monitortest.Get(t, pages, address).Body, "entry")
		require.Len(t, stuck, 1, name)
		done = post(t, pages, address, url.Values{"do": {"give up"}, "entry": stuck})
		require.Equal(t, http.StatusSeeOther, done.Code, done.Body)
		require.Equal(t, i+1, s.Dead(t))
		require.Equal(t, http.StatusOK, monitortest.Get(t, pages, "/ops/"+done.Header.Get("Location")).Code)
	}

	deliveries := chosen(monitortest.Get(t, pages, "/ops/?page=deliveries&status=dead").Body, "entry")
	require.Len(t, deliveries, len(monitortest.OddNames))
	done = post(t, pages, "/ops/?page=deliveries&status=dead", url.Values{"do": {"requeue deliveries"}, "entry": deliveries})
	require.Equal(t, http.StatusSeeOther, done.Code, done.Body)
	left, err := s.Outbox.List(t.Context(), outbox.ListOptions{Status: "dead"})
	require.NoError(t, err)
	require.Empty(t, left.Items)

	pending, err := s.Outbox.List(t.Context(), outbox.ListOptions{Status: "pending", Limit: len(monitortest.OddNames)})
	require.NoError(t, err)
	for _, d := range pending.Items {
		address := "/ops/?page=delivery&id=" + url.QueryEscape(d.ID)
		form := url.Values{"do": {"give up a delivery"}, "entry": chosen(monitortest.Get(t, pages, address).Body, "entry")}
		done = post(t, pages, address, form)
		require.Equal(t, http.StatusSeeOther, done.Code, done.Body)
		require.Contains(t, monitortest.Get(t, pages, "/ops/"+done.Header.Get("Location")).Body, "Requeue it")
		requireProblem(t, post(t, pages, address, form), http.StatusConflict, "Not now")
	}
	require.NotEmpty(t, pending.Items)
}

func TestActionsThatAreRefused(t *testing.T) {
	t.Parallel()
	s := monitortest.NewShop(t)
	s.Fill(t)
	acting, reading := monitor.New(s.Store, monitor.Options{Outbox: s.Outbox, Actions: true}), monitor.New(s.Store, monitor.Options{Outbox: s.Outbox})
	form := url.Values{"do": {"requeue"}, "entry": chosen(monitortest.Get(t, acting, "/?page=dead").Body, "entry")}
	require.Len(t, form["entry"], 4)

	requireProblem(t, post(t, reading, "/?page=dead", form), http.StatusForbidden, "Read-only")
	for address := range monitortest.Visit(t, reading, "http://shop.example/") {
		require.NotContains(t, monitortest.Get(t, reading, address).Body, `method="post"`, address)
	}
	for _, site := range []string{"cross-site", "same-site"} {
		requireProblem(t, postFrom(t, acting, "/?page=dead", form, site), http.StatusForbidden, "another site")
	}
	for _, bad := range []url.Values{{}, {"do": {"requeue"}}, {"do": {"drop"}, "entry": {"x"}}} {
		requireProblem(t, post(t, acting, "/?page=dead", bad), http.StatusBadRequest, "Nothing was chosen")
	}
	for _, do := range []string{"requeue", "give up"} {
		for _, key := range []string{"x", "e30", "%%", base64.RawURLEncoding.EncodeToString([]byte(`{"Kind":"event"}`))} {
			require.Equal(t, http.StatusBadRequest, post(t, acting, "/?page=dead", url.Values{"do": {do}, "entry": {key}}).Code, key)
		}
	}
	requireProblem(t, post(t, acting, "/?page=dead", url.Values{"do": {"requeue"}, "entry": {strings.Repeat("x", 5<<20)}}), http.StatusBadRequest, "too large")
	requireProblem(t, post(t, acting, "/", url.Values{"do": {"requeue deliveries"}, "entry": {strings.Repeat("x", 5000)}}), http.StatusBadRequest, "deliveryIDs[0]")
	require.Equal(t, 4, s.Dead(t))
	for _, said := range []string{"<b>", "requeued x", "requeued -1", "dropped 1", "requeued", "1", ""} {
		require.NotContains(t, monitortest.Get(t, acting, "/?done="+url.QueryEscape(said)).Body, `role="status"`, said)
	}
}
