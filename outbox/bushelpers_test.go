package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// placed is the event that most tests publish.
type placed struct {
	Order string `json:"order"`
	N     int    `json:"n,omitempty"`
}

func (placed) EventType() string { return "placed" }

// renamedPlaced reads the old and the new name of a field.
type renamedPlaced struct {
	Number string `json:"number,omitzero"`
	Order  string `json:"order,omitzero"`
}

func (renamedPlaced) EventType() string { return "placed" }

// shipped is a second event type, whose payload is a pointer.
type shipped struct {
	Order string `json:"order"`
}

func (*shipped) EventType() string { return "shipped" }

// shortLease is for tests that wait for a renewal. A bus renews in real time, whatever its Clock, and cancels
// the handler if a renewal is late by a quarter of the lease. That quarter must outlast a stall of the machine.
const shortLease = 16 * time.Second

func (b *bundle) newBus(t testing.TB, cfg outbox.BusConfig) *outbox.Bus {
	t.Helper()
	return newBusOn(t, b.store, cfg)
}

func newBusOn(t testing.TB, s *outbox.Store, cfg outbox.BusConfig) *outbox.Bus {
	t.Helper()
	bus, err := outbox.NewBus(s, cfg)
	require.NoError(t, err)
	return bus
}

// subscribe subscribes h to placed events. Backoff defaults to one second.
func subscribe(t testing.TB, bus *outbox.Bus, id string, h func(context.Context, outbox.Event[placed]) error, opts outbox.SubscribeOptions) {
	t.Helper()
	if opts.Backoff == nil {
		opts.Backoff = func(int) time.Duration { return time.Second }
	}
	require.NoError(t, outbox.Subscribe(bus, id, h, opts))
}

// publisher returns a bus that only publishes: its handlers are subscribed with nil functions.
func (b *bundle) publisher(t testing.TB, handlers ...string) *outbox.Bus {
	t.Helper()
	bus := b.newBus(t, outbox.BusConfig{})
	for _, id := range handlers {
		subscribe(t, bus, id, nil, outbox.SubscribeOptions{})
	}
	return bus
}

// publish commits events in a transaction of their own.
func (b *bundle) publish(t testing.TB, bus *outbox.Bus, opts outbox.PublishOptions, ps ...outbox.Payload) {
	t.Helper()
	require.NoError(t, b.tryPublish(t.Context(), bus, opts, ps...))
}

func (b *bundle) tryPublish(ctx context.Context, bus *outbox.Bus, opts outbox.PublishOptions, ps ...outbox.Payload) error {
	return b.store.Transaction(ctx, func(ctx context.Context) error { return bus.Publish(ctx, opts, ps...) })
}

// orders returns n placed events, numbered from 0.
func orders(n int) (ps []outbox.Payload) {
	for i := range n {
		ps = append(ps, placed{Order: fmt.Sprint(i), N: i})
	}
	return ps
}

func drain(t testing.TB, bus *outbox.Bus) int {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	n, err := bus.Drain(ctx)
	require.NoError(t, err)
	return n
}

// startBus runs the bus in the background, and returns once Run has started.
func startBus(t testing.TB, bus *outbox.Bus) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- bus.Run(ctx) }()
	stop = sync.OnceFunc(func() {
		cancel()
		require.NoError(t, mongotest.Receive(t, ended))
	})
	t.Cleanup(stop)
	_ = outbox.Subscribe[probe](bus, "probe", nil, outbox.SubscribeOptions{}) // makes the calls below fail instead of subscribing
	eventually(t, func() bool {
		return invalidField(outbox.Subscribe[probe](bus, "probe", nil, outbox.SubscribeOptions{})) == "Bus"
	}, "Run begins")
	return stop
}

// probe is an event type that startBus subscribes to in order to detect a running bus.
type probe struct{}

func (probe) EventType() string { return "probe" }

func invalidField(err error) string {
	if v, ok := asError[*mongostore.ValidationError](err); ok {
		return v.Field
	}
	return ""
}

// recorder collects values from handlers and events from Observe, in order. It is safe for concurrent use.
type recorder struct {
	mu     sync.Mutex
	got    []string
	events []mongostore.RelayEvent
}

func (r *recorder) add(s string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.got = append(r.got, s)
}

func (r *recorder) list() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.got)
}

// handle is a handler that records the payload's Order.
func (r *recorder) handle(_ context.Context, e outbox.Event[placed]) error {
	r.add(e.Payload.Order)
	return nil
}

func (r *recorder) observe(e mongostore.RelayEvent) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events = append(r.events, e)
}

// eventsOf returns the observed events whose What equals kind.
func (r *recorder) eventsOf(kind string) (all []mongostore.RelayEvent) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, e := range r.events {
		if e.What == kind {
			all = append(all, e)
		}
	}
	return all
}

func (b *bundle) loggingStore(t testing.TB, client *mongo.Client) (*outbox.Store, *mongotest.LogBuffer) {
	t.Helper()
	var log mongotest.LogBuffer
	s, err := outbox.New(client, outbox.Config{Database: b.db.Name(), Clock: b.clock, Logger: slog.New(slog.NewTextHandler(&log, nil))})
	require.NoError(t, err)
	return s, &log
}

// storeBehindProxy returns a new store on the bundle's collections, and the proxy that it connects through.
func (b *bundle) storeBehindProxy(t testing.TB, opts ...*options.ClientOptions) (*outbox.Store, *mongotest.Proxy) {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	return b.newStore(t, b.server.Client(t, append([]*options.ClientOptions{b.through(t, proxy)}, opts...)...)), proxy
}

// business returns a collection that represents the application's own data.
func (b *bundle) business() *mongo.Collection { return b.db.Collection("business") }

// insert writes one application document. In a transaction, coll must belong to the client that started the
// transaction.
func insert(ctx context.Context, coll *mongo.Collection, id string) error {
	_, err := coll.InsertOne(ctx, kv("_id", id))
	return err
}

func idsIn(t testing.TB, coll *mongo.Collection) []string {
	t.Helper()
	ids := []string{}
	for _, doc := range allDocs(t, coll) {
		ids = append(ids, doc.Lookup("_id").StringValue())
	}
	return ids
}

// sessionID returns the server-side ID of the session in ctx.
func sessionID(ctx context.Context) bson.RawValue {
	return mongo.SessionFromContext(ctx).ID().Lookup("id")
}

// hasOpenTxn reports whether the session has an open transaction on the server.
func (b *bundle) hasOpenTxn(t testing.TB, session bson.RawValue) bool {
	t.Helper()
	cur, err := b.client.Database("admin").Aggregate(t.Context(), bson.A{
		kv("$currentOp", kv("allUsers", true, "idleSessions", true)),
		kv("$match", kv("lsid.id", session, "transaction", kv("$exists", true))),
	})
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cur.All(t.Context(), &docs))
	return len(docs) > 0
}

// requireTxnEnds fails the test if the session's transaction stays open. It waits less than the minute after
// which the server would abort the transaction.
func (b *bundle) requireTxnEnds(t testing.TB, session bson.RawValue) {
	t.Helper()
	require.Eventually(t, func() bool { return !b.hasOpenTxn(t, session) }, 30*time.Second, 20*time.Millisecond, "the transaction is left open on the server")
}

func asError[T error](err error) (target T, ok bool) {
	ok = errors.As(err, &target)
	return target, ok
}

func toDatabaseName(sentence string) string { return strings.ReplaceAll(sentence, " ", "_") }

// cutFind is a proxy hook that closes the connection on every find command.
func cutFind(m *mongotest.Message) mongotest.Action {
	if m.Command == "find" {
		return mongotest.Cut
	}
	return mongotest.Pass
}

// expiresAtCommit applies action to every commitTransaction reply, and returns a context that times out at
// the first such reply.
func expiresAtCommit(t testing.TB, proxy *mongotest.Proxy, action mongotest.Action) context.Context {
	ctx, expire := mongotest.ManualDeadline(t)
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if m.Command != "commitTransaction" {
			return mongotest.Pass
		}
		expire()
		return action
	})
	return ctx
}
