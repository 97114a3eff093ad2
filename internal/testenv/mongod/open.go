package mongod

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// The environment variables that choose the server.
const (
	EnvURI    = "MONGOSTORE_TEST_URI"    // a running server, or a set
	EnvRSURI  = "MONGOSTORE_TEST_RS_URI" // a running replica set
	EnvImage  = "MONGOSTORE_TEST_IMAGE"  // the image for Docker
	EnvServer = "MONGOSTORE_TEST_SERVER" // the names of the allowed sources, separated by commas
)

// Topology is what kind of server is asked for.
type Topology string

// The topologies that are shared.
const (
	StandaloneServer Topology = "standalone"
	ReplicaSetOfOne  Topology = "replica set of one"
)

// OpenOptions says how to start a server.
type OpenOptions struct {
	CacheGB float64 // WiredTiger cache; 0: 0.25
	Memory  bool    // a process keeps its data in memory if there is room: tests mostly wait for the journal
}

// startTimeout bounds the start of a server, a download left out.
const startTimeout = 60 * time.Second

// Server is one that [Sources.Open] has found or started.
type Server struct {
	URI  string
	From string // where it came from, for the user
	Stop func() // nil: it is not ours
}

func say(format string, args ...any) {
	fmt.Fprintf(os.Stderr, "mongostore: "+format+"\n", args...)
}

// openURI takes the server that the environment names, if it is of the kind.
func openURI(ctx context.Context, topology Topology, _ OpenOptions) (*Server, error) {
	names := []string{EnvURI}
	if topology == ReplicaSetOfOne {
		names = []string{EnvRSURI, EnvURI}
	}
	var unfit []string
	for _, name := range names {
		uri := os.Getenv(name)
		if uri == "" {
			continue
		}
		hello, err := AskHello(ctx, uri)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		isSet := hello.SetName != ""
		if hello.Msg != "isdbgrid" && isSet == (topology == ReplicaSetOfOne) {
			return &Server{URI: uri, From: "the server of " + name}, nil
		}
		unfit = append(unfit, name)
	}
	if len(unfit) == 0 {
		return nil, &UnavailableError{Reason: "no URI is set"}
	}
	return nil, &UnavailableError{Reason: "the server of " + strings.Join(unfit, " and ") + " is no " + string(topology), Warn: true}
}

func openProcess(ctx context.Context, binary string, topology Topology, opts OpenOptions) (*Server, error) {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	cfg := Config{Binary: binary, CacheGB: opts.CacheGB}
	if opts.Memory {
		cfg.Folder = memoryFolder()
	}
	if topology == ReplicaSetOfOne {
		cfg.ReplicaSet = SetName
	}
	p, err := Start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	server := &Server{URI: p.URI(), Stop: p.Stop, From: shorten(binary) + " on " + p.Addr()}
	if cfg.Folder != "" {
		server.From += ", its data in memory"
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

// shorten writes a path below the home folder as ~/...
func shorten(path string) string {
	home, err := os.UserHomeDir()
	if err != nil {
		return path
	}
	if rel, err := filepath.Rel(home, path); err == nil && filepath.IsLocal(rel) {
		return filepath.Join("~", rel)
	}
	return path
}
