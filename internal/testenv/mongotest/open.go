package mongotest

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// startTimeout bounds the start of a cluster.
const startTimeout = 60 * time.Second

// sources are tried in this order. CONTRIBUTING.md describes them.
var sources = mongod.Sources{
	mongod.FromURI, {Name: "docker", Open: openTestcontainer}, mongod.FromPath, mongod.FromConda, mongod.FromDownload,
}

// Open gets a server of the topology from the first available source.
// The caller stops it.
func Open(ctx context.Context, topology mongod.Topology, opts mongod.OpenOptions) (*Server, error) {
	server, err := sources.Open(ctx, topology, opts)
	if err != nil {
		return nil, err
	}
	return &Server{uri: server.URI, stop: server.Stop}, nil
}
