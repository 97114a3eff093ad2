package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strings"
	"sync/atomic"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/bench/internal/sample"
)

// durable is the store's default write concern on a replica set. All raw writes use it too.
var durable = func() *writeconcern.WriteConcern {
	concern := writeconcern.Journaled()
	concern.W = writeconcern.WCMajority
	return concern
}()

// testbed is the server and the settings of a run.
type testbed struct {
	short       bool
	client      *mongo.Client
	environment environment
	databases   []*mongo.Database // dropped after each benchmark
}

// connect returns a client of the replica set. If commands is not nil, it counts the commands sent.
func connect(commands *atomic.Int64, overrides ...*options.ClientOptions) (*mongo.Client, error) {
	uri := os.Getenv("MONGOSTORE_TEST_RS_URI")
	if uri == "" {
		return nil, errors.New("MONGOSTORE_TEST_RS_URI is not set: run `make bench`, which starts a server")
	}
	opts := options.Client().ApplyURI(uri)
	if commands != nil {
		opts.SetMonitor(&event.CommandMonitor{Started: func(context.Context, *event.CommandStartedEvent) { commands.Add(1) }})
	}
	return mongo.Connect(append([]*options.ClientOptions{opts}, overrides...)...)
}

func disconnect(client *mongo.Client) { _ = client.Disconnect(context.Background()) }

func openTestbed(ctx context.Context, short bool) (*testbed, error) {
	client, err := connect(nil)
	if err != nil {
		return nil, err
	}
	var server struct{ Version string }
	err = client.Database("admin").RunCommand(ctx, bson.M{"buildInfo": 1}).Decode(&server)
	return &testbed{short: short, client: client, environment: environment{
		Commit: commit, Base: baseRevision, Server: server.Version, Go: strings.TrimPrefix(runtime.Version(), "go"), Cores: runtime.NumCPU(),
	}}, err
}

func (t *testbed) close() {
	if err := t.dropDatabases(context.Background()); err != nil {
		fmt.Fprintln(os.Stderr, "bench: failed to drop databases:", err)
	}
	disconnect(t.client)
}

// size selects a quantity for a full or a smoke run.
func (t *testbed) size(full, short int) int {
	if t.short {
		return short
	}
	return full
}

// newDatabase returns an empty database that lasts until the end of the benchmark.
func (t *testbed) newDatabase() *mongo.Database {
	db := t.client.Database("mongostore_bench_"+sample.NewID()[:12], options.Database().SetWriteConcern(durable))
	t.databases = append(t.databases, db)
	return db
}

func (t *testbed) dropDatabases(ctx context.Context) (err error) {
	for _, db := range t.databases {
		err = errors.Join(err, db.Drop(ctx))
	}
	t.databases = nil
	return err
}

func executionsOf(db *mongo.Database) *mongo.Collection { return db.Collection("executions") }
