package mongotest

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// startTimeout limits the time to start a cluster, restart a node or elect a primary.
const startTimeout = 60 * time.Second

// sources lists the ways to obtain a server, in the order they are tried. CONTRIBUTING.md describes them.
var sources = mongod.Sources{
	mongod.FromURI, {Name: "docker", Open: openTestcontainer}, mongod.FromPath, mongod.FromConda, mongod.FromDownload,
}

// Open returns a server with the given topology from the first available source. The caller must stop it.
func Open(ctx context.Context, topology mongod.Topology, opts mongod.OpenOptions) (*Server, error) {
	server, err := sources.Open(ctx, topology, opts)
	if err != nil {
		return nil, err
	}
	return &Server{uri: server.URI, stop: server.Stop, sharded: topology == mongod.ShardedServer}, nil
}
