package mongod

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"
)

// The environment variables that choose the server.
const (
	EnvURI    = "MONGOSTORE_TEST_URI"    // a running server, or a set
	EnvRSURI  = "MONGOSTORE_TEST_RS_URI" // a running replica set
	EnvImage  = "MONGOSTORE_TEST_IMAGE"  // the image for Docker
	EnvServer = "MONGOSTORE_TEST_SERVER" // the rungs allowed, of uri, docker, path, conda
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

// Server is one that [Open] has found or started.
type Server struct {
	URI  string
	From string // where it came from, for the user
	Stop func() // nil: it is not ours
}

// rung is one way to a server. Its functions return a notHere error if this
// machine does not have it.
type rung struct {
	name   string
	open   func(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error)
	binary func(ctx context.Context) (string, error) // path of a mongod, if the rung runs one
}

var ladder = []rung{
	{name: "uri", open: openURI},
	{name: "path", open: openWith(findMongod), binary: findMongod},
	{name: "docker", open: openDocker},
	{name: "conda", open: openWith(fetchMongod), binary: fetchMongod},
}

// notHere says why a rung does not exist on this machine. Tell it to the user
// on the way down if Loud.
type notHere struct {
	reason string
	loud   bool
}

func (e *notHere) Error() string { return e.reason }

// Open gets a server of the topology by the ladder of package mongotest.
// The caller stops it.
func Open(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
	rungs, err := allowedRungs()
	if err != nil {
		return nil, err
	}
	var reasons []string
	for i, r := range rungs {
		server, err := r.open(ctx, topology, opts)
		if err == nil {
			say("%s: %s", topology, server.From)
			return server, nil
		}
		var missing *notHere
		if !errors.As(err, &missing) {
			return nil, fmt.Errorf("%s: %w", topology, err)
		}
		if missing.loud && i < len(rungs)-1 {
			say("%s: %s, going on to %s", topology, missing.reason, rungs[i+1].name)
		}
		reasons = append(reasons, missing.reason)
	}
	return nil, noServer(reasons)
}

// allowedRungs reads EnvServer.
func allowedRungs() ([]rung, error) {
	value := os.Getenv(EnvServer)
	if value == "" {
		return ladder, nil
	}
	names := strings.Split(value, ",")
	var allowed []rung
	for _, r := range ladder {
		if slices.Contains(names, r.name) {
			allowed = append(allowed, r)
			names = slices.DeleteFunc(names, func(n string) bool { return n == r.name })
		}
	}
	if len(names) > 0 {
		return nil, fmt.Errorf("%s=%s: %q is none of uri, docker, path, conda", EnvServer, value, names[0])
	}
	return allowed, nil
}

// AllowURI adds the uri rung to a value of EnvServer.
func AllowURI(value string) string {
	if slices.Contains(strings.Split(value, ","), "uri") {
		return value
	}
	return "uri," + value
}

// ErrElsewhere is returned by [Binary] where the servers for tests come from Docker or a URI alone.
var ErrElsewhere = errors.New("the servers here come from Docker or a URI")

// Binary returns the path of a mongod that can be run here, fetched if need be.
func Binary(ctx context.Context) (string, error) {
	rungs, err := allowedRungs()
	if err != nil {
		return "", err
	}
	var reasons []string
	for _, r := range rungs {
		if r.binary == nil {
			continue
		}
		binary, err := r.binary(ctx)
		if err == nil {
			return binary, nil
		}
		reasons = append(reasons, err.Error())
	}
	for _, r := range rungs {
		if r.name == "uri" && os.Getenv(EnvURI) != "" || r.name == "docker" && dockerAnswers(ctx) == nil {
			return "", ErrElsewhere
		}
	}
	return "", noServer(reasons)
}

// noServer is the one sentence that says what to install.
func noServer(reasons []string) error {
	return fmt.Errorf("no MongoDB server: install Docker, a local mongod, or micromamba, or set %s (%s)", EnvURI, strings.Join(reasons, "; "))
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
		return nil, &notHere{reason: "no running server is named"}
	}
	return nil, &notHere{reason: "the server of " + strings.Join(unfit, " and ") + " is no " + string(topology), loud: true}
}

// openWith runs the mongod that binary finds.
func openWith(binary func(context.Context) (string, error)) func(context.Context, Topology, OpenOptions) (*Server, error) {
	return func(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
		path, err := binary(ctx)
		if err != nil {
			return nil, err
		}
		return openProcess(ctx, path, topology, opts)
	}
}

// findMongod returns an installed one.
func findMongod(context.Context) (string, error) {
	if !Supported {
		return "", &notHere{reason: "mongod processes are not run on " + runtime.GOOS}
	}
	return orNotHere(Find())
}

// fetchMongod returns the one of conda-forge.
func fetchMongod(ctx context.Context) (string, error) {
	return orNotHere(Fetch(ctx))
}

func orNotHere(binary string, err error) (string, error) {
	if err != nil {
		return "", &notHere{reason: err.Error()}
	}
	return binary, nil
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
