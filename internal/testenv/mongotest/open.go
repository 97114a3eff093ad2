package mongotest

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// startTimeout limits the time to start a cluster, restart a node or elect a primary.
const startTimeout = 60 * time.Second

var dockerSource = mongod.FromDockerCommand

// UseDocker replaces the docker command with another way to start containers. Call it before any server is opened.
func UseDocker(source mongod.Source) { dockerSource = source }

// sources lists the ways to obtain a server, in the order they are tried. tests/README.md#test-servers describes them.
func sources() mongod.Sources {
	return mongod.Sources{mongod.FromURI, dockerSource, mongod.FromPath, mongod.FromConda, mongod.FromDownload}
}

// Open returns a server with the given topology from the first available source. The caller must stop it.
func Open(ctx context.Context, topology mongod.Topology, opts mongod.OpenOptions) (*Server, error) {
	server, err := sources().Open(ctx, topology, opts)
	if err != nil {
		return nil, err
	}
	return &Server{uri: server.URI, stop: server.Stop, sharded: topology == mongod.ShardedServer}, nil
}
