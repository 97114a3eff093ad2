package monitortest

import (
	"html"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Response is a recorded HTTP response.
type Response struct {
	Code   int
	Header http.Header
	Body   string
}

// Get sends a GET request for address to h.
func Get(t testing.TB, h http.Handler, address string) Response {
	t.Helper()
	return Do(t, h, httptest.NewRequestWithContext(t.Context(), http.MethodGet, address, nil))
}

// Do sends r to h and records the response.
func Do(t testing.TB, h http.Handler, r *http.Request) Response {
	t.Helper()
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	body, err := io.ReadAll(w.Result().Body)
	require.NoError(t, err)
	return Response{w.Code, w.Result().Header, string(body)}
}

// RequireCompletePage checks that the response is a complete HTML page with the security headers.
func RequireCompletePage(t testing.TB, a Response, address string) {
	t.Helper()
	require.True(t, strings.HasPrefix(a.Body, "<!doctype html>"), "%s: %.200s", address, a.Body)
	require.True(t, strings.HasSuffix(strings.TrimSpace(a.Body), "</html>"), "%s is incomplete", address)
	require.Equal(t, "text/html; charset=utf-8", a.Header.Get("Content-Type"))
	require.Contains(t, a.Header.Get("Content-Security-Policy"), "default-src 'none'")
	require.Equal(t, "no-store", a.Header.Get("Cache-Control"))
}

var linkPattern = regexp.MustCompile(`(?:href|src|action)="([^"]*)"`)

// Crawl follows all links from start, and returns the responses by URL.
func Crawl(t testing.TB, h http.Handler, start string) map[string]Response {
	t.Helper()
	found, next := map[string]Response{}, []string{start}
	for len(next) > 0 {
		address := next[0]
		next = next[1:]
		if _, seen := found[address]; seen {
			continue
		}
		a := Get(t, h, address)
		found[address] = a
		if !strings.HasPrefix(a.Header.Get("Content-Type"), "text/html") {
			continue
		}
		RequireCompletePage(t, a, address)
		from, err := url.Parse(address)
		require.NoError(t, err)
		for _, m := range linkPattern.FindAllStringSubmatch(a.Body, -1) {
			to, err := from.Parse(html.UnescapeString(m[1]))
			require.NoError(t, err, "%s has a link to %q", address, m[1])
			require.Equal(t, from.Host+from.Path, to.Host+to.Path, "%s links outside the monitor", address)
			if len(to.Query()) <= 2 { // follow at most one filter: there are too many combinations
				next = append(next, to.String())
			}
		}
	}
	return found
}
