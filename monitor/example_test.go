package monitor_test

import (
	"crypto/subtle"
	"net/http"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/outbox"
)

// operatorsOnly requires a password through HTTP basic authentication. Replace it with your application's own
// access control, such as a session, a proxy header or a private network.
func operatorsOnly(password string, pages http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, given, _ := r.BasicAuth()
		if subtle.ConstantTimeCompare([]byte(given), []byte(password)) != 1 {
			w.Header().Set("WWW-Authenticate", `Basic realm="operators"`)
			http.Error(w, "for operators only", http.StatusUnauthorized)
			return
		}
		pages.ServeHTTP(w, r)
	})
}

func mount(mux *http.ServeMux, password string, store *mongostore.Store, events *outbox.Store) {
	pages := monitor.New(store, monitor.Options{Outbox: events, Actions: true})
	mux.Handle("/ops/", operatorsOnly(password, pages))
}

// The monitor has no authentication of its own, so wrap it in middleware.
func ExampleNew() {
	var store *mongostore.Store // your application's store
	mount(http.DefaultServeMux, "a long secret", store, nil)
}

// One monitor shows several queues. Its first page lists the problems of all of them.
func ExampleOptions_engines() {
	var orders, imports *flow.Engine // your application's engines
	pages := monitor.New(nil, monitor.Options{Engines: []*flow.Engine{orders, imports}, Actions: true})
	http.Handle("/runs/", operatorsOnly("a long secret", pages))
}
