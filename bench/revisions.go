package main

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/bench/internal/overload"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/bench/internal/workload"
)

// library is a workload.Store of any revision.
type library interface {
	Create(ctx context.Context, id string, shape sample.Shape) error
	NewCommitter(ctx context.Context, full bool) (func(context.Context) error, error)
	Load(ctx context.Context, id string) error
	Drain(ctx context.Context) (int, error)
	OpenRelayService(ctx context.Context, o overload.Observer) (overload.Service, error)
	OpenBusService(ctx context.Context, o overload.Observer) (overload.Service, error)
}

// basePrefix starts the name of every series that is measured on the base revision.
const basePrefix = "base "

var (
	commit       = "unknown" // set by scripts/build-bench
	baseRevision string      // empty without BENCH_BASE

	// revisions maps the prefix of a revision's series to the function that opens its library.
	revisions = map[string]func(ctx context.Context, db *mongo.Database, seqBlock int) (library, error){
		"": func(ctx context.Context, db *mongo.Database, seqBlock int) (library, error) {
			return workload.Open(ctx, db, seqBlock)
		},
	}
)

//nolint:unused // called by a file that scripts/build-bench generates
func registerBase[S library](revision string, open func(context.Context, *mongo.Database, int) (S, error)) {
	baseRevision = revision
	revisions[basePrefix] = func(ctx context.Context, db *mongo.Database, seqBlock int) (library, error) {
		return open(ctx, db, seqBlock)
	}
}
