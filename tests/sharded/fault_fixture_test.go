package sharded_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

type execution struct {
	mongostore.Header
	Steps int `json:"steps"`
}

func newExecution(id string) *execution {
	return &execution{Header: mongostore.Header{ID: id, DefinitionID: "test", Status: "RUNNING"}}
}

// executionsCluster is a private cluster of two shards, with executions hashed over both. Shard 0 is the primary.
type executionsCluster struct {
	*mongotest.ShardedCluster
	t  *testing.T
	db string
}

func startExecutionsCluster(t *testing.T) *executionsCluster {
	c := &executionsCluster{ShardedCluster: mongotest.StartSharded(t, mongotest.ShardedOptions{Routers: 1}), t: t}
	c.db = c.Database(0)
	c.ShardCollection(c.db, "executions", bson.D{{Key: "_id", Value: "hashed"}})
	require.NoError(t, c.open().Setup(patientContext(t)))
	return c
}

func (c *executionsCluster) open(opts ...*options.ClientOptions) *mongostore.Store {
	return c.openOn(c.Client(opts...), mongostore.Config{})
}

func (c *executionsCluster) openOn(client *mongo.Client, cfg mongostore.Config) *mongostore.Store {
	cfg.Database, cfg.RelayKinds = c.db, mongostore.KindOutbox
	store, err := mongostore.New(client, cfg)
	require.NoError(c.t, err)
	c.t.Cleanup(func() { assert.NoError(c.t, store.Close(context.Background())) })
	return store
}

func (c *executionsCluster) idsOn(shard, n int) []string {
	return c.ValuesOn(c.db, "executions", shard, n)
}

// create makes the first commit of an execution, with the given number of events.
func (c *executionsCluster) create(store *mongostore.Store, id string, events int) *execution {
	exe := newExecution(id)
	_, err := store.Commit(patientContext(c.t), exe, mongostore.Changes{Emits: slices.Repeat([]mongostore.Emit{{Event: "created"}}, events)})
	require.NoError(c.t, err)
	return exe
}

func (c *executionsCluster) stored(client *mongo.Client, id string) bson.Raw {
	doc, err := client.Database(c.db).Collection("executions").FindOne(c.t.Context(), bson.M{"_id": id}).Raw()
	require.NoError(c.t, err)
	return doc
}

func appendOneEvent(ctx context.Context, events *outbox.Store, id string) error {
	return events.Append(ctx, outbox.Message{ID: id, Type: "created", Payload: 1, Handlers: []string{"mail"}})
}

// runRelay runs a relay until the test ends.
func runRelay(t *testing.T, store *mongostore.Store, cfg mongostore.RelayConfig, handle func(context.Context, mongostore.OutboxEntry) error) {
	relay, err := store.NewRelay(mongostore.Handlers{Outbox: handle}, cfg)
	require.NoError(t, err)
	mongotest.RunInBackground(t, relay.Run)
}

func setFailPoint(t *testing.T, shard *mongo.Client, name, mode string) {
	command := bson.D{{Key: "configureFailPoint", Value: name}, {Key: "mode", Value: mode}}
	require.NoError(t, shard.Database("admin").RunCommand(t.Context(), command).Err())
}

// patientContext has a deadline that a working store never reaches.
func patientContext(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	t.Cleanup(cancel)
	return ctx
}

func inBackground(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return result
}

func await(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(mongotest.Timeout); !condition(); time.Sleep(20 * time.Millisecond) {
		require.True(t, time.Now().Before(deadline), "timed out waiting until %s", what)
	}
}

// receiveDistinct receives until all wanted IDs have arrived, and returns every distinct ID that it received.
func receiveDistinct(t *testing.T, ids <-chan string, wanted []string) (got []string) {
	t.Helper()
	for slices.ContainsFunc(wanted, func(id string) bool { return !slices.Contains(got, id) }) {
		if id := mongotest.Receive(t, ids); !slices.Contains(got, id) {
			got = append(got, id)
		}
	}
	return got
}
