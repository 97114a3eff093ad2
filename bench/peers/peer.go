package main

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/peers/internal/flowload"
	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/bench/peers/internal/workload"
)

// The names of the peers.
const (
	mongostoreName = "mongostore"
	baseName       = "base" // mongostore at the revision BENCH_BASE
	riverName      = "river"
	dbosName       = "DBOS"
)

// peer is an engine under comparison and its database server.
type peer struct {
	name   string
	server server
}

// mongostorePeers returns mongostore, and its base revision if the program contains one.
func mongostorePeers(on *mongoServer) []peer {
	if baseRevision == "" {
		return []peer{{mongostoreName, on}}
	}
	return []peer{{mongostoreName, on}, {baseName, on}}
}

// server is a database server that can report its cumulative resource usage.
type server interface {
	recreateDatabase(ctx context.Context, database string) (uri string, err error) // drops and recreates the database
	usage(ctx context.Context) (usage, error)
	version(ctx context.Context) (string, error)
	// dropAndCheckpoint drops the databases that exist, and waits until the server has written its modified pages.
	dropAndCheckpoint(ctx context.Context, databases ...string) error
	// openRawWriter returns a function that durably inserts one payload into a table or collection of its own.
	openRawWriter(ctx context.Context, uri string) (write func(context.Context) error, disconnect func(), err error)
}

type usage struct {
	cpu       time.Duration
	clientCPU time.Duration // the part of cpu that this process and its flow worker used
	logBytes  int64         // bytes written to the journal or write-ahead log

	// Only MongoDB reports these.
	commands  int64 // requests received from all clients, except other members
	documents int64 // documents examined
}

type (
	engineOpener = func(ctx context.Context, uri string, settings jobs.Settings) (jobs.Engine, error)
	flowOpener   = func(ctx context.Context, db *mongo.Database, settings jobs.FlowSettings) (jobs.Flow, error)
)

var (
	commit       = "unknown" // set by scripts/build-bench
	baseRevision string      // empty without BENCH_BASE

	engineOpeners = map[string]engineOpener{mongostoreName: workload.Open, riverName: openRiver}
	flowOpeners   = map[string]flowOpener{mongostoreName: flowload.Open}
)

//nolint:unused // called by a file that scripts/build-bench generates
func registerBase(revision string, open engineOpener) {
	baseRevision = revision
	engineOpeners[baseName] = open
}

//nolint:unused // called by a file that scripts/build-bench generates
func registerBaseFlow(open flowOpener) { flowOpeners[baseName] = open }
