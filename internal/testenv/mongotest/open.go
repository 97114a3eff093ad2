package mongotest

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

// What package mongod has has the same names here.
const (
	EnvURI    = mongod.EnvURI
	EnvRSURI  = mongod.EnvRSURI
	EnvServer = mongod.EnvServer

	StandaloneServer = mongod.StandaloneServer
	ReplicaSetOfOne  = mongod.ReplicaSetOfOne
)

// Topology is [mongod.Topology].
type Topology = mongod.Topology

// OpenOptions is [mongod.OpenOptions].
type OpenOptions = mongod.OpenOptions

// AllowURI is [mongod.AllowURI].
func AllowURI(value string) string { return mongod.AllowURI(value) }

// startTimeout bounds the start of a cluster.
const startTimeout = 60 * time.Second

// sources are tried in this order. CONTRIBUTING.md describes them.
var sources = mongod.Sources{
	mongod.FromURI, {Name: "docker", Open: openTestcontainer}, mongod.FromPath, mongod.FromConda, mongod.FromDownload,
}

// Open gets a server of the topology from the first available source.
// The caller stops it.
func Open(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
	server, err := sources.Open(ctx, topology, opts)
	if err != nil {
		return nil, err
	}
	return &Server{uri: server.URI, stop: server.Stop}, nil
}
