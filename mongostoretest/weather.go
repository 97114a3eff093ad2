package mongostoretest

import (
	"context"
	"net/url"
	"strings"
	"sync"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// Weather is a connection to the server of [Database] that can be bad. It is
// fine until one of its methods says otherwise. Safe for concurrent use.
type Weather struct {
	tb    testing.TB
	proxy *proxy.Proxy
	uri   string

	mu     sync.Mutex
	loses  func(n int) bool // whether the n-th reply to a write gets lost; nil: none
	writes int              // replies to writes since loses was set
	lost   int              // replies, of all time
	asked  bool             // for a loss: the test fails without one
	slow   time.Duration
	opens  *time.Timer // nil: it was never closed
}

// BadWeather returns a connection of the test's own, which ends with it.
//
//	client, db := mongostoretest.Database(t)
//	weather := mongostoretest.BadWeather(t)
//	store, err := mongostore.New(weather.Client(), mongostore.Config{Database: db})
//	...
//	weather.LoseReply() // the next commit lands, and its caller does not hear of it
func BadWeather(tb testing.TB) *Weather {
	tb.Helper()
	server, err := serverURI()
	if err != nil {
		tb.Fatalf("mongostoretest: %v", err)
	}
	addr, err := proxy.AddrOf(tb.Context(), server)
	if err != nil {
		tb.Fatalf("mongostoretest: BadWeather: %v", err)
	}
	w := &Weather{tb: tb, proxy: proxy.New(tb, addr)}
	w.uri = uriThrough(server, w.proxy.Addr())
	w.proxy.OnReply(w.reply)
	tb.Cleanup(w.end)
	return w
}

func (w *Weather) end() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.opens != nil {
		w.opens.Stop()
	}
	if w.asked && w.lost == 0 && !w.tb.Failed() {
		w.tb.Errorf("mongostoretest: no reply got lost: %d writes came through the Client and URI of BadWeather after it was asked for", w.writes)
	}
}

// URI returns the connection string, for any client. It turns off retryWrites:
// on a replica set the driver would send a write whose reply got lost again by
// itself, and the code under test would never meet the loss.
func (w *Weather) URI() string { return w.uri }

// Client returns a client on this connection. It is disconnected when the test
// ends.
func (w *Weather) Client() *mongo.Client {
	w.tb.Helper()
	client, err := mongo.Connect(options.Client().ApplyURI(w.uri))
	if err != nil {
		w.tb.Fatalf("mongostoretest: %v", err)
	}
	w.tb.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 100*time.Millisecond)
		defer cancel()
		_ = client.Disconnect(ctx) // the goodbye is not heard where the weather is bad still
	})
	return client
}

// LoseReply loses the reply to the next write: the server has done it, and the
// client sees its connection break. Of a transaction it is the reply to the
// commit. The test fails if it ends without such a write.
func (w *Weather) LoseReply() {
	w.lose(func(n int) bool { return n == 1 })
	w.mustLose()
}

// LoseEvery loses the reply to every n-th write from here on, as
// [Weather.LoseReply] does.
func (w *Weather) LoseEvery(n int) {
	w.tb.Helper()
	if n < 1 {
		w.tb.Fatalf("mongostoretest: LoseEvery(%d): the least is 1, which loses each reply", n)
	}
	w.lose(func(i int) bool { return i%n == 0 })
	w.mustLose()
}

// SlowDown lets each reply come later by d.
func (w *Weather) SlowDown(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.slow = d
}

// Cut breaks all open connections, with what is under way on them. New ones
// work.
func (w *Weather) Cut() { w.proxy.CutAll() }

// CloseFor breaks all connections and refuses new ones for d, or until
// [Weather.Clear]. It returns at once.
func (w *Weather) CloseFor(d time.Duration) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.opens != nil {
		w.opens.Stop()
	}
	w.close()
	w.opens = time.AfterFunc(d, func() { w.proxy.Refuse(false) })
}

func (w *Weather) close() {
	w.proxy.Refuse(true)
	w.proxy.CutAll()
}

// Clear makes the connection fine again.
func (w *Weather) Clear() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.loses, w.slow = nil, 0
	w.proxy.Refuse(false)
}

// lose sets which replies to writes get lost, counted from 1 from here on.
func (w *Weather) lose(which func(n int) bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.loses, w.writes = which, 0
}

func (w *Weather) mustLose() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.asked = true
}

// reply decides what becomes of a reply.
func (w *Weather) reply(m *proxy.Message) proxy.Action {
	w.mu.Lock()
	defer w.mu.Unlock()
	if landed(m) {
		w.writes++
		if w.loses != nil && w.loses(w.writes) {
			w.lost++
			return proxy.Cut
		}
	}
	if w.slow > 0 {
		return proxy.Delay(w.slow)
	}
	return proxy.Pass
}

// landed is whether the command that m answers made a write stay. Those within
// a transaction wait for its commit.
func landed(m *proxy.Message) bool {
	if m.Command == "commitTransaction" {
		return true
	}
	_, outside := m.Request.LookupErr("autocommit")
	return outside != nil && isWrite(m.Command)
}

func isWrite(command string) bool {
	switch command {
	case "insert", "update", "delete", "findAndModify", "bulkWrite":
		return true
	}
	return false
}

// uriThrough returns uri with addr in place of its hosts, as a direct
// connection: a client that followed a replica set's list of members would go
// past addr.
func uriThrough(uri, addr string) string {
	_, rest, _ := strings.Cut(uri, "://")
	rest, query, _ := strings.Cut(rest, "?")
	hosts, database, _ := strings.Cut(rest, "/")
	user := hosts[:strings.LastIndex(hosts, "@")+1]
	given, _ := url.ParseQuery(query) // the driver has accepted it
	settings := url.Values{
		"directConnection":     {"true"},
		"retryWrites":          {"false"},
		"heartbeatFrequencyMS": {"500"}, // how soon the driver looks again where it was refused
	}
	for name, values := range given {
		switch strings.ToLower(name) {
		case "replicaset", "directconnection", "retrywrites", "heartbeatfrequencyms", "compressors", "loadbalanced":
		default:
			settings[name] = values
		}
	}
	return "mongodb://" + user + addr + "/" + database + "?" + settings.Encode()
}
