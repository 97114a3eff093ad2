// Package webserver serves the monitor for the programs that have no HTTP server of their own: the mongostore command and the demo.
package webserver

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Access says which requests a server accepts. Requests for localhost or the server's own IP address need no entry in Hosts.
type Access struct {
	Hosts    []string // further names that the Host header may have, without a port
	Password string   // required through HTTP basic authentication, with any user name; empty means none
}

const (
	readTimeout     = time.Minute
	shutdownTimeout = 2 * time.Second
)

// URL returns the address at which a browser on this machine finds the listener.
func URL(l net.Listener) string {
	addr := l.Addr().(*net.TCPAddr)
	host := addr.IP.String()
	if addr.IP.IsUnspecified() {
		host = "localhost"
	}
	return "http://" + net.JoinHostPort(host, strconv.Itoa(addr.Port)) + "/"
}

// Serve serves pages at the path "/" of a TCP listener until ctx ends, and then returns nil. It closes the listener.
func Serve(ctx context.Context, l net.Listener, access Access, pages http.Handler) error {
	g := guard{access, l.Addr().(*net.TCPAddr).IP.IsLoopback(), pages}
	server := &http.Server{Handler: g, ReadHeaderTimeout: readTimeout, ReadTimeout: readTimeout}
	served := make(chan error, 1)
	go func() { served <- server.Serve(l) }()
	select {
	case err := <-served:
		return err
	case <-ctx.Done():
	}
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), shutdownTimeout) // lets an action in progress report its result
	defer cancel()
	if server.Shutdown(grace) != nil {
		_ = server.Close()
	}
	if err := <-served; !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

type guard struct {
	Access
	isLoopback bool
	pages      http.Handler
}

func (g guard) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	switch {
	case !g.allowsHost(r.Host):
		http.Error(w, "The monitor does not answer to this host name. Use localhost, or start the monitor with -host NAME.", http.StatusMisdirectedRequest)
	case !g.hasPassword(r):
		w.Header().Set("WWW-Authenticate", `Basic realm="mongostore monitor", charset="UTF-8"`)
		http.Error(w, "The monitor requires its password. The user name does not matter.", http.StatusUnauthorized)
	case r.URL.Path != "/":
		http.NotFound(w, r)
	default:
		g.pages.ServeHTTP(w, r)
	}
}

// allowsHost reports whether a request's Host header names this server. Without this check, a malicious site could point its own DNS name
// at this server (DNS rebinding), and read the monitor's pages through the operator's browser.
//
// It accepts localhost, IP addresses and the names in Access.Hosts, which the command takes from its flags -listen and -host. If the server
// listens on loopback, an IP address must be a loopback address too. The port is ignored, because an SSH tunnel or a container changes it.
func (g guard) allowsHost(header string) bool {
	host := strings.TrimSuffix((&url.URL{Host: header}).Hostname(), ".")
	if strings.EqualFold(host, "localhost") || slices.ContainsFunc(g.Hosts, func(allowed string) bool { return strings.EqualFold(strings.TrimSuffix(allowed, "."), host) }) {
		return true
	}
	ip, err := netip.ParseAddr(host)
	return err == nil && (ip.IsLoopback() || !g.isLoopback)
}

func (g guard) hasPassword(r *http.Request) bool {
	_, given, _ := r.BasicAuth()
	// Compare hashes, so that timing does not leak the length.
	got := sha256.Sum256([]byte(given))
	want := sha256.Sum256([]byte(g.Password))
	return g.Password == "" || subtle.ConstantTimeCompare(got[:], want[:]) == 1
}
