package mongod

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
)

// Source is a way to obtain a test server, such as Docker or a local binary.
type Source struct {
	Name string // selects the source in EnvServer
	// Open returns an *UnavailableError if the next source should be tried.
	Open func(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error)

	binary func(ctx context.Context) (string, error) // nil if the source runs no local process
	optIn  bool                                      // used only if EnvServer names it
}

// The sources that need no third-party library.
var (
	FromURI      = Source{Name: "uri", Open: openURI}
	FromPath     = processSource("path", func(context.Context) (string, error) { return Find() })
	FromConda    = processSource("conda", func(ctx context.Context) (string, error) { return installOnce(ctx, installFromConda) })
	FromDownload = processSource("download", func(ctx context.Context) (string, error) { return installOnce(ctx, installFromArchive) })

	FromDockerCommand = Source{Name: "docker", Open: openDocker}
)

// Sources is a list of sources that are tried in order. EnvServer restricts the list.
type Sources []Source

// ForUsers returns the sources of package mongostoretest, in its documented order.
func ForUsers() Sources {
	download := FromDownload
	download.optIn = true // an upgrade must not make users' tests contact a new host
	return Sources{FromURI, FromPath, FromDockerCommand, FromConda, download}
}

var errUnsupported = errors.New("running a local mongod is not supported on " + runtime.GOOS)

// UnavailableError reports why a source cannot be used on this machine.
type UnavailableError struct {
	Reason string
	Warn   bool // print Reason even if a later source works
}

func (e *UnavailableError) Error() string { return e.Reason }

// Open returns a server from the first available source. The caller stops it. If no source is
// available, the error is one sentence that says what to install.
func (s Sources) Open(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
	sources, err := s.allowed()
	if err != nil {
		return nil, err
	}
	var reasons []string
	for i, source := range sources {
		server, err := source.Open(ctx, topology, opts)
		if err == nil {
			logf("%s: %s", topology, server.From)
			return server, nil
		}
		var unavailable *UnavailableError
		if !errors.As(err, &unavailable) || ctx.Err() != nil {
			return nil, fmt.Errorf("%s: %w", topology, err)
		}
		if unavailable.Warn && i < len(sources)-1 {
			logf("%s: %s, trying %s", topology, unavailable.Reason, sources[i+1].Name)
		}
		reasons = append(reasons, unavailable.Reason)
	}
	return nil, noServerError(topology, reasons)
}

// Binary returns the path of a mongod executable, and installs one if necessary.
func (s Sources) Binary(ctx context.Context) (string, error) { return s.findBinary(ctx, false) }

// ShardedBinary is like [Sources.Binary] but passes over a mongod that has no mongos next to it.
func (s Sources) ShardedBinary(ctx context.Context) (string, error) { return s.findBinary(ctx, true) }

func (s Sources) findBinary(ctx context.Context, needRouter bool) (string, error) {
	sources, err := s.allowed()
	if err != nil {
		return "", err
	}
	if !Supported {
		return "", errUnsupported
	}
	var reasons []string
	for _, source := range sources {
		if source.binary == nil {
			continue
		}
		binary, err := source.binary(ctx)
		if err == nil && needRouter {
			_, err = findRouter(binary)
		}
		if err == nil {
			return binary, nil
		}
		reasons = append(reasons, err.Error())
	}
	if len(reasons) == 0 {
		return "", fmt.Errorf("%s excludes every source of a local mongod", EnvServer)
	}
	return "", fmt.Errorf("no mongod executable: install mongod or micromamba (%s)", oneLine(strings.Join(reasons, "; ")))
}

// allowed returns the sources that EnvServer allows.
func (s Sources) allowed() (Sources, error) {
	value := os.Getenv(EnvServer)
	if value == "" {
		return slices.DeleteFunc(slices.Clone(s), func(source Source) bool { return source.optIn }), nil
	}
	names := strings.Split(value, ",")
	for _, name := range names {
		if !slices.Contains(s.names(), name) {
			return nil, fmt.Errorf("%s=%s: %q must be one of %s", EnvServer, value, name, strings.Join(s.names(), ", "))
		}
	}
	return slices.DeleteFunc(slices.Clone(s), func(source Source) bool { return !slices.Contains(names, source.Name) }), nil
}

func (s Sources) names() (names []string) {
	for _, source := range s {
		names = append(names, source.Name)
	}
	return names
}

// AllowURI returns value, a setting of EnvServer, with the "uri" source added.
func AllowURI(value string) string {
	if slices.Contains(strings.Split(value, ","), FromURI.Name) {
		return value
	}
	return FromURI.Name + "," + value
}

func noServerError(topology Topology, reasons []string) error {
	slices.Reverse(reasons) // the last reason, such as a failed download, is the most useful
	return fmt.Errorf("%s (%s)", noServerAdvice(topology, Supported), oneLine(strings.Join(reasons, "; ")))
}

func noServerAdvice(topology Topology, canRunMongod bool) string {
	switch {
	case topology == ShardedServer && canRunMongod:
		return "no sharded cluster: install mongod and mongos, or micromamba, or set " + EnvShardedURI
	case topology == ShardedServer:
		return "no sharded cluster: start one and set " + EnvShardedURI
	case canRunMongod:
		return "no MongoDB server: install Docker, a local mongod, or micromamba, or set " + EnvURI
	default:
		return "no MongoDB server: run Docker with Linux containers, or start a mongod and set " + EnvURI
	}
}

// processSource returns a source that runs the mongod executable located by find.
func processSource(name string, find func(context.Context) (string, error)) Source {
	binary := func(ctx context.Context) (string, error) {
		if !Supported {
			return "", errUnsupported
		}
		return find(ctx)
	}
	open := func(ctx context.Context, topology Topology, opts OpenOptions) (*Server, error) {
		path, err := binary(ctx)
		if err != nil {
			return nil, &UnavailableError{Reason: err.Error()}
		}
		if topology == ShardedServer {
			return openSharded(ctx, path, opts)
		}
		return openProcess(ctx, path, topology, opts)
	}
	return Source{Name: name, Open: open, binary: binary}
}
