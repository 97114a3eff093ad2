package outbox_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
	"github.com/execstore/mongostore/outbox"
)

// bundle is the test fixture: a set-up store on its own database, with a manual clock.
type bundle struct {
	server *mongotest.Server
	client *mongo.Client // the client that store uses
	db     *mongo.Database
	store  *outbox.Store
	clock  *mongostoretest.Clock

	events, deliveries, keys *mongo.Collection
}

// newBundle returns a bundle on a database that is reused between tests.
func newBundle(t testing.TB) *bundle {
	t.Helper()
	client, name := sharedServer(t).IndexedDatabase(t, "outbox", func(client *mongo.Client, name string) {
		bundleIn(t, client, name).setUp(t)
	})
	return bundleIn(t, client, name)
}

// newFreshBundle returns a bundle on a new database, for example to test query plans.
func newFreshBundle(t testing.TB) *bundle {
	t.Helper()
	client, name := sharedServer(t).Database(t)
	b := bundleIn(t, client, name)
	b.setUp(t)
	return b
}

func bundleIn(t testing.TB, client *mongo.Client, name string) *bundle {
	t.Helper()
	server := sharedServer(t)
	b := &bundle{server: server, client: client, db: client.Database(name), clock: &mongostoretest.Clock{}}
	b.events, b.deliveries, b.keys = b.db.Collection("outbox_events"), b.db.Collection("outbox_deliveries"), b.db.Collection("outbox_keys")
	b.store = b.newStore(t, client)
	b.store.ExpectNoLocks()
	return b
}

// newStore returns a new store on the bundle's collections and clock that uses client.
func (b *bundle) newStore(t testing.TB, client *mongo.Client) *outbox.Store {
	t.Helper()
	s, err := outbox.New(client, outbox.Config{Database: b.db.Name(), Clock: b.clock})
	require.NoError(t, err)
	s.AllowSlowShards()     // a claim that skips a busy shard returns fewer deliveries
	if client == b.client { // tests of timeouts have their own client
		s.SetOpTimeout(mongotest.Timeout) // a claim that times out on a busy server returns fewer deliveries
		// The shared client outlives the test, and the next test reuses the database.
		t.Cleanup(func() { require.NoError(t, s.FlushNotifications(context.Background())) })
	}
	return s
}

// monitoredStore returns a new store and a record of the commands that it sends.
func (b *bundle) monitoredStore(t testing.TB, opts ...*options.ClientOptions) (*outbox.Store, *mongotest.Commands) {
	t.Helper()
	var sent mongotest.Commands
	s := b.newStore(t, b.server.Client(t, append(opts, options.Client().SetMonitor(sent.Monitor()))...))
	s.SetWallClock(b.clock.Now)
	return s, &sent
}

// msg returns a message whose payload is its ID. The handlers default to h.
func msg(id, key string, handlers ...string) outbox.Message {
	if len(handlers) == 0 {
		handlers = []string{"h"}
	}
	return outbox.Message{ID: id, Type: "made", Key: key, Payload: id, Handlers: handlers}
}

// msgs returns n messages of one key, with the IDs prefix-0, prefix-1 and so on.
func msgs(prefix, key string, n int, handlers ...string) []outbox.Message {
	all := make([]outbox.Message, 0, n)
	for i := range n {
		all = append(all, msg(fmt.Sprintf("%s-%d", prefix, i), key, handlers...))
	}
	return all
}

// append stores messages in one transaction.
func (b *bundle) append(t testing.TB, all ...outbox.Message) {
	t.Helper()
	require.NoError(t, appendInTxn(t.Context(), b.store, all...))
}

func appendInTxn(ctx context.Context, s *outbox.Store, all ...outbox.Message) error {
	return s.Transaction(ctx, func(ctx context.Context) error { return s.Append(ctx, all...) })
}

// claim leases up to limit deliveries. The handlers default to h.
func (b *bundle) claim(t testing.TB, limit int, handlers ...string) []*outbox.Delivery {
	t.Helper()
	if len(handlers) == 0 {
		handlers = []string{"h"}
	}
	ds, err := b.store.Claim(t.Context(), outbox.ClaimOptions{Handlers: handlers, Limit: limit})
	require.NoError(t, err)
	return ds
}

// claimOne fails the test unless a claim returns exactly one delivery.
func (b *bundle) claimOne(t testing.TB, handlers ...string) *outbox.Delivery {
	t.Helper()
	ds := b.claim(t, 10, handlers...)
	require.Len(t, ds, 1)
	return ds[0]
}

func (b *bundle) complete(t testing.TB, ds ...*outbox.Delivery) {
	t.Helper()
	require.NoError(t, b.store.Complete(t.Context(), ds...))
}

// doc returns the stored document of a delivery.
func (b *bundle) doc(t testing.TB, id string) bson.Raw {
	t.Helper()
	doc, err := b.deliveries.FindOne(t.Context(), bson.D{{Key: "_id", Value: id}}).Raw()
	require.NoError(t, err)
	return doc
}

// status returns the stored status of a delivery.
func (b *bundle) status(t testing.TB, id string) string {
	t.Helper()
	return b.doc(t, id).Lookup("status").StringValue()
}

// allDocs returns the documents of a collection, sorted by _id.
func allDocs(t testing.TB, coll *mongo.Collection) []bson.Raw {
	t.Helper()
	cur, err := coll.Find(t.Context(), bson.D{}, options.Find().SetSort(bson.D{{Key: "_id", Value: 1}}))
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cur.All(t.Context(), &docs))
	return docs
}

// edit updates one document directly, bypassing the store.
func edit(t testing.TB, coll *mongo.Collection, id any, update any) {
	t.Helper()
	res, err := coll.UpdateOne(t.Context(), bson.D{{Key: "_id", Value: id}}, update)
	require.NoError(t, err)
	require.EqualValues(t, 1, res.MatchedCount)
}

func idsOf(ds []*outbox.Delivery) []string {
	ids := make([]string, 0, len(ds))
	for _, d := range ds {
		ids = append(ids, d.ID)
	}
	return ids
}

// tests maps subtest names to functions. The subtests run in parallel, each with its own bundle.
type tests map[string]func(t *testing.T, b *bundle)

func run(t *testing.T, all tests) {
	t.Parallel()
	for name, test := range all {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newBundle(t))
		})
	}
}

// kv builds a document from alternating keys and values.
func kv(all ...any) bson.D {
	doc := make(bson.D, 0, len(all)/2)
	for i := 0; i < len(all); i += 2 {
		doc = append(doc, bson.E{Key: all[i].(string), Value: all[i+1]})
	}
	return doc
}

// begin starts a caller-managed transaction in a new session.
func (b *bundle) begin(t testing.TB) (context.Context, *mongo.Session) {
	t.Helper()
	sess, err := b.client.StartSession()
	require.NoError(t, err)
	t.Cleanup(func() { sess.EndSession(context.Background()) })
	require.NoError(t, sess.StartTransaction())
	return mongo.NewSessionContext(t.Context(), sess), sess
}

// eventually fails the test unless done returns true within a minute.
func eventually(t testing.TB, done func() bool, what string) {
	t.Helper()
	require.Eventually(t, done, time.Minute, 20*time.Millisecond, what)
}
