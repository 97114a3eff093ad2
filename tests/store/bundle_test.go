package store_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// harness holds the state shared by all tests on one server.
type harness struct {
	server          *mongotest.Server
	client          *mongo.Client
	opts            []*options.ClientOptions
	hasTransactions bool
	failPointMu     sync.Mutex // held by the test that has set a fail point
}

func newHarness(t *testing.T, server *mongotest.Server, opts ...*options.ClientOptions) *harness {
	client := server.Client(t, opts...)
	var hello struct {
		SetName string `bson:"setName"`
	}
	reply, err := client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "hello", Value: 1}}).Raw()
	require.NoError(t, err)
	require.NoError(t, bson.Unmarshal(reply, &hello))
	return &harness{server: server, client: client, opts: opts, hasTransactions: hello.SetName != "" || server.IsSharded()}
}

// setFailPoint sets a fail point on the server and returns a function that clears it. The test's cleanup also
// clears it.
func (h *harness) setFailPoint(t *testing.T, point mongotest.FailPoint) (clear func()) {
	t.Helper()
	h.lockFailPoint(t)
	return h.server.FailCommand(t, point)
}

// lockFailPoint reserves the server's only fail point until the test ends.
func (h *harness) lockFailPoint(t *testing.T) {
	h.failPointMu.Lock()
	t.Cleanup(h.failPointMu.Unlock)
}

// through returns client options that send every command through the proxy, and so to only one of several routers.
func (h *harness) through(t *testing.T, proxy *mongotest.Proxy) *options.ClientOptions {
	t.Helper()
	return h.viaOneRouter(t, mongotest.Through(proxy))
}

// viaOneRouter limits opts to the first router, if the server is a sharded cluster.
func (h *harness) viaOneRouter(t *testing.T, opts *options.ClientOptions) *options.ClientOptions {
	t.Helper()
	if h.server.IsSharded() {
		opts.SetHosts([]string{h.server.Addr(t)})
	}
	return opts
}

// bundle is the fixture of one test: a database, a store, a fake clock, and helpers that fail the test on
// error.
type bundle struct {
	*harness
	store          *mongostore.Store
	cfg            mongostore.Config
	clock          *mongostoretest.Clock
	damage         *damageLog
	database       string
	db             *mongo.Database // uses a client with default options
	executions     *mongo.Collection
	counters       *mongo.Collection
	skipInvariants bool // skips the final invariant check, for tests that write documents directly

	hasDefaultTimeouts bool // see withDefaultTimeouts
}

// bundle returns a bundle on a new database on which Setup has not run.
func (h *harness) bundle(t *testing.T) *bundle {
	t.Helper()
	plain, name := h.server.Database(t)
	h.shardExecutions(t, plain, name)
	return h.bundleIn(t, plain, name)
}

func (h *harness) bundleIn(t *testing.T, plain *mongo.Client, name string) *bundle {
	t.Helper()
	h.requireChunksOnBothShards(t, plain, name)
	b := &bundle{harness: h, clock: &mongostoretest.Clock{}, damage: &damageLog{}, database: name, db: plain.Database(name)}
	b.executions, b.counters = b.db.Collection("executions"), b.db.Collection("counters")
	b.cfg = mongostore.Config{Database: name, Clock: b.clock, OnDamaged: b.damage.add}
	b.store = b.newStore(t, func(*mongostore.Config) {})
	t.Cleanup(func() {
		if !t.Failed() && !b.skipInvariants {
			b.checkInvariants(t)
		}
	})
	return b
}

// withoutIndexes is like bundle, but reuses the database on a sharded cluster, where creating one is slow.
func (h *harness) withoutIndexes(t *testing.T) *bundle {
	t.Helper()
	if !h.server.IsSharded() {
		return h.bundle(t)
	}
	plain, name := h.server.IndexedDatabase(t, "sharded", func(plain *mongo.Client, name string) { h.shardExecutions(t, plain, name) })
	return h.bundleIn(t, plain, name)
}

// withIndexes returns a bundle on a reused database on which Setup has run.
func (h *harness) withIndexes(t *testing.T) *bundle {
	t.Helper()
	plain, name := h.server.IndexedDatabase(t, "executions", func(plain *mongo.Client, name string) {
		h.shardExecutions(t, plain, name)
		require.NoError(t, storetest.New(t, h.client, mongostore.Config{Database: name}).Setup(t.Context()))
	})
	return h.bundleIn(t, plain, name)
}

// withOwnIndexes is like withIndexes but uses a new database, for a test whose writes may outlast it.
func (h *harness) withOwnIndexes(t *testing.T) *bundle {
	t.Helper()
	b := h.bundle(t)
	require.NoError(t, b.store.Setup(t.Context()))
	return b
}

// withDefaultTimeouts wraps setup for tests in which a claim must time out. Other tests get the long timeouts of package storetest.
func withDefaultTimeouts(setup func(*testing.T) *bundle) func(*testing.T) *bundle {
	return func(t *testing.T) *bundle {
		b := setup(t)
		b.hasDefaultTimeouts = true
		b.store = b.newStore(t, func(*mongostore.Config) {})
		return b
	}
}

// newStore returns another store on the same database, with change applied to its Config.
func (b *bundle) newStore(t *testing.T, change func(*mongostore.Config)) *mongostore.Store {
	t.Helper()
	return b.newStoreOn(t, b.client, change)
}

// newStoreOn is like newStore but uses the given client.
func (b *bundle) newStoreOn(t *testing.T, client *mongo.Client, change func(*mongostore.Config)) *mongostore.Store {
	t.Helper()
	cfg := b.cfg
	change(&cfg)
	var store *mongostore.Store
	if b.hasDefaultTimeouts {
		var err error
		store, err = mongostore.New(client, cfg)
		require.NoError(t, err)
	} else {
		store = storetest.New(t, client, cfg)
	}
	if client == b.client { // the shared client outlives the test, and the next test may reuse the database
		t.Cleanup(func() { require.NoError(t, store.Close(context.Background())) })
	}
	return store
}

// rounds scales an iteration count: n on a standalone, a tenth of n elsewhere or with -short.
func (b *bundle) rounds(t *testing.T, n int) int {
	if b.hasTransactions {
		return max(n/10, 1)
	}
	return mongotest.Scale(t, n, max(n/10, 1))
}

// create makes the first commit of an order.
func (b *bundle) create(t *testing.T, id string, changes ...mongostore.Changes) *order {
	t.Helper()
	o := newOrder(id)
	b.commit(t, o, append(changes, mongostore.Changes{})[0])
	return o
}

func (b *bundle) commit(t *testing.T, exe mongostore.Execution, ch mongostore.Changes) mongostore.CommitResult {
	t.Helper()
	res, err := b.store.Commit(t.Context(), exe, ch)
	require.NoError(t, err)
	return res
}

func (b *bundle) load(t *testing.T, id string) *order {
	t.Helper()
	o := &order{}
	require.NoError(t, b.store.Load(t.Context(), id, o))
	return o
}

func (b *bundle) inspect(t *testing.T, id string) *mongostore.Inspection {
	t.Helper()
	in, err := b.store.Inspect(t.Context(), id)
	require.NoError(t, err)
	return in
}

// list returns the execution IDs on one page of List.
func (b *bundle) list(t *testing.T, opts mongostore.ListOptions) []string {
	t.Helper()
	page, err := b.store.List(t.Context(), opts)
	require.NoError(t, err, "%+v", opts)
	return idsOf(page.Items)
}

func (b *bundle) adopt(t *testing.T) int64 {
	t.Helper()
	n, err := b.store.Adopt(t.Context())
	require.NoError(t, err)
	return n
}

func (b *bundle) outbox(t *testing.T, limit int) []mongostore.OutboxEntry {
	t.Helper()
	entries, err := b.store.PendingOutbox(t.Context(), limit)
	require.NoError(t, err)
	return entries
}

func (b *bundle) spawns(t *testing.T, limit int) []mongostore.SpawnEntry {
	t.Helper()
	entries, err := b.store.PendingSpawns(t.Context(), limit)
	require.NoError(t, err)
	return entries
}

func (b *bundle) dueTimers(t *testing.T, now float64, limit int) []mongostore.Timer {
	t.Helper()
	timers, err := b.store.DueTimers(t.Context(), at(now), limit)
	require.NoError(t, err)
	return timers
}

func (b *bundle) claim(t *testing.T, limit int) []*mongostore.Lease {
	t.Helper()
	leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: limit})
	require.NoError(t, err)
	return leases
}

// claimOnly claims due executions, requires exactly one, and returns its lease.
func (b *bundle) claimOnly(t *testing.T) *mongostore.Lease {
	t.Helper()
	leases := b.claim(t, 10)
	require.Len(t, leases, 1)
	return leases[0]
}

func (b *bundle) deadLetters(t *testing.T, opts mongostore.DeadLetterOptions) []mongostore.DeadLetter {
	t.Helper()
	var all []mongostore.DeadLetter
	for pages := 0; ; pages++ {
		require.Less(t, pages, 1000, "pagination does not terminate")
		page, err := b.store.DeadLetters(t.Context(), opts)
		require.NoError(t, err)
		if opts.Limit > 0 {
			require.LessOrEqual(t, len(page.Items), opts.Limit)
		}
		all = append(all, page.Items...)
		if page.Next == "" {
			return all
		}
		opts.Cursor = page.Next
	}
}

func (b *bundle) isProcessed(t *testing.T, id, eventID string) bool {
	t.Helper()
	member, err := b.store.IsProcessed(t.Context(), id, eventID)
	require.NoError(t, err)
	o := &order{}
	loaded, err := b.store.LoadForEvent(t.Context(), id, eventID, o)
	require.NoError(t, err)
	require.Equal(t, member, loaded, "IsProcessed and LoadForEvent agree")
	require.Equal(t, id, o.ID)
	return loaded
}

func (b *bundle) appendTrace(t *testing.T, id string, step any) {
	t.Helper()
	require.NoError(t, b.store.AppendTrace(t.Context(), id, step))
}

// insert inserts a document directly, bypassing the store.
func (b *bundle) insert(t *testing.T, doc any) {
	t.Helper()
	b.skipInvariants = true
	_, err := b.executions.InsertOne(t.Context(), doc)
	require.NoError(t, err)
}

// set sets fields of a document directly, bypassing the store.
func (b *bundle) set(t *testing.T, id any, fields bson.D) {
	t.Helper()
	b.change(t, id, bson.D{{Key: "$set", Value: fields}})
}

// unset removes fields of a document directly, bypassing the store.
func (b *bundle) unset(t *testing.T, id any, fields ...string) {
	t.Helper()
	var gone bson.D
	for _, f := range fields {
		gone = append(gone, bson.E{Key: f, Value: ""})
	}
	b.change(t, id, bson.D{{Key: "$unset", Value: gone}})
}

func (b *bundle) change(t *testing.T, id any, update bson.D) {
	t.Helper()
	b.skipInvariants = true
	res, err := b.executions.UpdateOne(t.Context(), bson.D{{Key: "_id", Value: id}}, update)
	require.NoError(t, err)
	require.EqualValues(t, 1, res.MatchedCount, "no document %v", id)
}

// lease writes a one-minute lease into a document, as a claim does.
func (b *bundle) lease(t *testing.T, id, token string) {
	t.Helper()
	b.set(t, id, bson.D{{Key: "lease", Value: bson.D{
		{Key: "token", Value: token}, {Key: "until", Value: seconds(b.clock.Now().Add(time.Minute))}, {Key: "attempts", Value: 1},
	}}})
}

// doc returns the raw stored document.
func (b *bundle) doc(t *testing.T, id any) bson.Raw {
	t.Helper()
	raw, err := b.executions.FindOne(t.Context(), bson.D{{Key: "_id", Value: id}}).Raw()
	require.NoError(t, err, "document %v", id)
	return raw
}

// count returns the number of documents in the executions collection.
func (b *bundle) count(t *testing.T) int {
	t.Helper()
	n, err := b.executions.CountDocuments(t.Context(), bson.D{})
	require.NoError(t, err)
	return int(n)
}

// counter returns the value of a sequence counter, or 0 if the counter does not exist.
func (b *bundle) counter(t *testing.T, name string) int64 {
	t.Helper()
	raw, err := b.counters.FindOne(t.Context(), bson.D{{Key: "_id", Value: name}}).Raw()
	if err == mongo.ErrNoDocuments {
		return 0
	}
	require.NoError(t, err)
	n, ok := raw.Lookup("n").AsInt64OK()
	require.True(t, ok, "counter %s is %s", name, raw)
	return n
}
