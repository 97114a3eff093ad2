package main

import (
	"context"
	"fmt"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// The first two topologies use the same server with different write concerns.
const (
	standalone   = "standalone"    // journaled, which is the store's default
	standaloneW1 = "standalone-w1" // w:1
	replicaset   = "replicaset"    // one member; majority, journaled
)

var topologies = []string{standalone, standaloneW1, replicaset}

// cacheGB is the size of each server's WiredTiger cache.
const cacheGB = 4

// testbed is a connection to a server, with write concerns that make all variants equally durable.
type testbed struct {
	topology     string
	uri          string
	client       *mongo.Client
	storeConcern *writeconcern.WriteConcern // nil selects the store's default
	rawConcern   *writeconcern.WriteConcern // for the baseline and harel
}

// setWriteConcerns selects the write concerns of a topology.
func (t *testbed) setWriteConcerns(topology string) {
	journal := true
	switch topology {
	case standaloneW1:
		t.storeConcern, t.rawConcern = writeconcern.W1(), writeconcern.W1()
	case standalone:
		t.rawConcern = &writeconcern.WriteConcern{W: 1, Journal: &journal}
	case replicaset:
		t.rawConcern = &writeconcern.WriteConcern{W: writeconcern.WCMajority, Journal: &journal}
	}
}

// openServer finds or starts a server for a topology, as the tests do.
func openServer(ctx context.Context, topology string) (*mongotest.Server, error) {
	kind := mongod.StandaloneServer
	if topology == replicaset {
		kind = mongod.ReplicaSetOfOne
	}
	return mongotest.Open(ctx, kind, mongod.OpenOptions{CacheGB: cacheGB})
}

func newTestbed(topology, uri string, opts ...*options.ClientOptions) (*testbed, error) {
	client, err := mongo.Connect(append([]*options.ClientOptions{options.Client().ApplyURI(uri)}, opts...)...)
	if err != nil {
		return nil, err
	}
	t := &testbed{topology: topology, uri: uri, client: client}
	t.setWriteConcerns(topology)
	return t, nil
}

func (t *testbed) close() { _ = t.client.Disconnect(context.Background()) }

// withW1 returns a copy of t that writes with w:1, for untimed setup.
func (t *testbed) withW1() *testbed {
	other := *t
	other.setWriteConcerns(standaloneW1)
	return &other
}

// database returns the name of a benchmark's database.
func (t *testbed) database(name string) string { return "mongostore_bench_" + name }

// openStore returns a store for the database, after running Setup.
func (t *testbed) openStore(ctx context.Context, database string, cfg mongostore.Config) (*mongostore.Store, error) {
	cfg.Database, cfg.WriteConcern = database, t.storeConcern
	s, err := mongostore.New(t.client, cfg)
	if err != nil {
		return nil, err
	}
	return s, s.Setup(ctx)
}

// rawCollection returns a collection with the testbed's write concern and otherwise default options.
func (t *testbed) rawCollection(database, collection string) *mongo.Collection {
	return t.client.Database(database, options.Database().SetWriteConcern(t.rawConcern)).Collection(collection)
}

func (t *testbed) drop(database string) {
	if err := t.client.Database(database).Drop(context.Background()); err != nil {
		fmt.Println("failed to drop database", database+":", err)
	}
}

func (t *testbed) serverVersion(ctx context.Context) string {
	var info struct {
		Version string
		Debug   bool
	}
	if err := t.client.Database("admin").RunCommand(ctx, bson.D{{Key: "buildInfo", Value: 1}}).Decode(&info); err != nil {
		return "of unknown version: " + err.Error()
	}
	if info.Debug {
		return info.Version + " (debug build: results are not representative)"
	}
	return info.Version
}
