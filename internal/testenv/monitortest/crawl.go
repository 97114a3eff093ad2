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

// Answer is what a browser would get.
type Answer struct {
	Code   int
	Header http.Header
	Body   string
}

// Get asks a handler for an address.
func Get(t testing.TB, h http.Handler, address string) Answer {
	t.Helper()
	return Ask(t, h, httptest.NewRequestWithContext(t.Context(), http.MethodGet, address, nil))
}

// Ask sends a request to a handler.
func Ask(t testing.TB, h http.Handler, r *http.Request) Answer {
	t.Helper()
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	body, err := io.ReadAll(w.Result().Body)
	require.NoError(t, err)
	return Answer{w.Code, w.Result().Header, string(body)}
}

// RequireWhole fails unless the answer is a whole page, with the headers that every page has.
func RequireWhole(t testing.TB, a Answer, address string) {
	t.Helper()
	require.True(t, strings.HasPrefix(a.Body, "<!doctype html>"), "%s: %.200s", address, a.Body)
	require.True(t, strings.HasSuffix(strings.TrimSpace(a.Body), "</html>"), "%s is not whole", address)
	require.Equal(t, "text/html; charset=utf-8", a.Header.Get("Content-Type"))
	require.Contains(t, a.Header.Get("Content-Security-Policy"), "default-src 'none'")
	require.Equal(t, "no-store", a.Header.Get("Cache-Control"))
}

var reference = regexp.MustCompile(`(?:href|src|action)="([^"]*)"`)

// Visit follows the links from an address on, and gives the pages by their address.
func Visit(t testing.TB, h http.Handler, start string) map[string]Answer {
	t.Helper()
	found, next := map[string]Answer{}, []string{start}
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
		RequireWhole(t, a, address)
		from, err := url.Parse(address)
		require.NoError(t, err)
		for _, m := range reference.FindAllStringSubmatch(a.Body, -1) {
			to, err := from.Parse(html.UnescapeString(m[1]))
			require.NoError(t, err, "%s has a link to %q", address, m[1])
			require.Equal(t, from.Host+from.Path, to.Host+to.Path, "%s leads away", address)
			if len(to.Query()) <= 2 { // the page and one filter: of several there are too many
				next = append(next, to.String())
			}
		}
	}
	return found
}
