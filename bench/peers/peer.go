package main

import (
	"context"
	"strings"
	"time"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/bench/peers/internal/workload"
)

// The names of the peers.
const (
	mongostoreName = "mongostore" // in the rows with slow handlers
	defaultName    = "default"    // mongostore with default settings, on a replica set
	tunedName      = "tuned"      // mongostore on a standalone, with tuned settings except in the rows of package flow
	riverName      = "river"
	dbosName       = "DBOS"

	beforeSuffix = "_before" // follows defaultName or tunedName for the base revision
)

// peer is an engine under comparison and its database server.
type peer struct {
	name   string
	server server
}

// server is a database server that can report its cumulative resource usage.
type server interface {
	recreateDatabase(ctx context.Context, database string) (uri string, err error) // drops and recreates the database
	usage(ctx context.Context) (usage, error)
}

type usage struct {
	cpu      time.Duration
	logBytes int64 // bytes written to the journal or write-ahead log
	commands int64 // requests received from all clients; only MongoDB reports them
}

type mongostoreOpener = func(ctx context.Context, uri string, tuned bool) (jobs.Engine, error)

var (
	commit       = "unknown" // set by scripts/build-bench
	baseRevision string      // empty without BENCH_BASE
	openBase     mongostoreOpener
)

//nolint:unused // called by a file that scripts/build-bench generates
func registerBase(revision string, open mongostoreOpener) { baseRevision, openBase = revision, open }

func openEngine(ctx context.Context, name, uri string) (jobs.Engine, error) {
	switch settings, isBase := strings.CutSuffix(name, beforeSuffix); {
	case name == riverName:
		return openRiver(ctx, uri)
	case name == dbosName:
		return openDBOS(ctx, uri)
	case isBase:
		return openBase(ctx, uri, settings == tunedName)
	default:
		return workload.Open(ctx, uri, settings == tunedName)
	}
}
