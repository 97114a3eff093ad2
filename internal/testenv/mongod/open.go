package mongod

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// Environment variables that select the test server.
const (
	EnvURI        = "MONGOSTORE_TEST_URI"         // URI of a running standalone server or replica set
	EnvRSURI      = "MONGOSTORE_TEST_RS_URI"      // URI of a running replica set
	EnvShardedURI = "MONGOSTORE_TEST_SHARDED_URI" // URI of the routers of a running sharded cluster
	EnvImage      = "MONGOSTORE_TEST_IMAGE"       // Docker image
	EnvServer     = "MONGOSTORE_TEST_SERVER"      // comma-separated names of the allowed sources
)

// EnvStartLog names a file to which [Start] appends one line for each server, so that a budget can limit their number.
const EnvStartLog = "MONGOSTORE_TEST_START_LOG"

// Topology is the kind of MongoDB deployment that a test needs.
type Topology string

// The topologies that [Sources.Open] supports.
const (
	StandaloneServer Topology = "standalone"
	ReplicaSetOfOne  Topology = "replica set of one"
	ShardedServer    Topology = "sharded cluster"
)

// OpenOptions configures a server that is started for tests.
type OpenOptions struct {
	CacheGB float64 // WiredTiger cache size; defaults to 0.25
	Memory  bool    // keep the data in memory if there is space, which makes journal writes cheap
}

// startTimeout limits the time to start a server, excluding any download.
const startTimeout = 60 * time.Second

// Server is a MongoDB server that [Sources.Open] found or started.
type Server struct {
	URI  string
	From string // describes the server's source in log messages
	Stop func() // nil if this process did not start the server
}

func logf(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "mongostore: "+format+"\n", args...)
}

// openURI returns the server whose URI is set in the environment, if it has the requested topology.
func openURI(ctx context.Context, topology Topology, _ OpenOptions) (*Server, error) {
	names := map[Topology][]string{
		StandaloneServer: {EnvURI},
		ReplicaSetOfOne:  {EnvRSURI, EnvURI},
		ShardedServer:    {EnvShardedURI},
	}[topology]
	var mismatched []string
	for _, name := range names {
		uri := os.Getenv(name)
		if uri == "" {
			continue
		}
		hello, err := RunHello(ctx, uri)
		if err != nil {
			return nil, fmt.Errorf("cannot query the server at %s: %w", name, err)
		}
		if hello.topology() == topology {
			return &Server{URI: uri, From: "using the server at " + name}, nil
		}
		mismatched = append(mismatched, name)
	}
	if len(mismatched) == 0 {
		return nil, &UnavailableError{Reason: "no server URI is set"}
	}
	return nil, &UnavailableError{Reason: "the server at " + strings.Join(mismatched, " and ") + " is not a " + string(topology), Warn: true}
}

func openProcess(ctx context.Context, binary string, topology Topology, opts OpenOptions) (*Server, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	cfg := Config{Binary: binary, CacheGB: opts.CacheGB}
	if opts.Memory {
		cfg.ParentDir = tmpfsDir()
	}
	if topology == ReplicaSetOfOne {
		cfg.ReplicaSet = SetName
	}
	p, err := Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	server := &Server{URI: p.URI(), Stop: p.Stop, From: abbreviateHome(binary) + " on " + p.Addr()}
	if cfg.ParentDir != "" {
		server.From += ", data in memory"
	}
	if topology == ReplicaSetOfOne {
		if err := Initiate(ctx, p); err != nil {
			p.Stop()
			return nil, err
		}
		server.URI = SetURI(p)
	}
	return server, nil
}

func openSharded(ctx context.Context, binary string, opts OpenOptions) (*Server, error) {
	if _, err := findRouter(binary); err != nil {
		return nil, &UnavailableError{Reason: err.Error(), Warn: true}
	}
	ctx, cancel := context.WithTimeout(ctx, ShardedStartTimeout)
	defer cancel()
	c, err := StartSharded(ctx, ShardedConfig{Binary: binary, CacheGB: opts.CacheGB, Memory: opts.Memory})
	if err != nil {
		return nil, err
	}
	from := abbreviateHome(binary) + " with routers on " + strings.Join(addrsOf(c.routers), " and ")
	return &Server{URI: c.URI(), Stop: c.Stop, From: from}, nil
}

// abbreviateHome replaces the home directory at the start of path with "~".
func abbreviateHome(path string) string {
	home, err := os.UserHomeDir()
	if err != nil {
		return path
	}
	if rel, err := filepath.Rel(home, path); err == nil && filepath.IsLocal(rel) {
		return filepath.Join("~", rel)
	}
	return path
}
