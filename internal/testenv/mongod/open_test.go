package mongod

import (
	"cmp"
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// openServer returns a server that is stopped when the test ends.
func openServer(t *testing.T, topology Topology, opts OpenOptions) *Server {
	t.Helper()
	server, err := allSources.Open(t.Context(), topology, opts)
	require.NoError(t, err)
	if server.Stop != nil {
		t.Cleanup(server.Stop)
	}
	return server
}

// allSources is ForUsers with the download enabled by default.
var allSources = Sources{FromURI, FromPath, FromDockerCommand, FromConda, FromDownload}

func TestAllowedSources(t *testing.T) {
	for value, want := range map[string][]string{
		"":                {"uri", "path", "docker", "conda"},
		"download":        {"download"},
		"docker":          {"docker"},
		"conda,uri":       {"uri", "conda"},
		AllowURI("conda"): {"uri", "conda"},
		AllowURI("uri"):   {"uri"},
	} {
		t.Setenv(EnvServer, value)
		sources, err := ForUsers().allowed()
		require.NoError(t, err)
		require.Equal(t, want, sources.names(), value)
	}
	t.Setenv(EnvServer, "docker,podman")
	_, err := ForUsers().allowed()
	require.ErrorContains(t, err, `"podman"`)
}

func TestURISourceRequiresMatchingTopology(t *testing.T) {
	standalone, set := openServer(t, StandaloneServer, OpenOptions{}), openServer(t, ReplicaSetOfOne, OpenOptions{})
	for name, tc := range map[string]struct {
		uri, rsURI string
		topology   Topology
		want       string // empty if the source is unavailable
	}{
		"Standalone":                {standalone.URI, "", StandaloneServer, standalone.URI},
		"Set":                       {set.URI, "", ReplicaSetOfOne, set.URI},
		"SetFromRSURI":              {standalone.URI, set.URI, ReplicaSetOfOne, set.URI},
		"SetIsNotStandalone":        {set.URI, set.URI, StandaloneServer, ""},
		"StandaloneIsNotSet":        {standalone.URI, standalone.URI, ReplicaSetOfOne, ""},
		"NotSet":                    {"", "", StandaloneServer, ""},
		"RSURIIgnoredForStandalone": {"", set.URI, StandaloneServer, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Setenv(EnvURI, tc.uri)
			t.Setenv(EnvRSURI, tc.rsURI)
			server, err := openURI(t.Context(), tc.topology, OpenOptions{})
			if tc.want == "" {
				var missing *UnavailableError
				require.ErrorAs(t, err, &missing)
				require.Equal(t, tc.uri != "", missing.Warn)
				return
			}
			require.NoError(t, err)
			require.Equal(t, tc.want, server.URI)
			require.Nil(t, server.Stop, "an external server must not be stopped")
		})
	}
}

func TestURISourceFailsIfServerDoesNotRespond(t *testing.T) {
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer func() { require.NoError(t, silent.Close()) }()
	t.Setenv(EnvServer, "uri,path")
	t.Setenv(EnvURI, "mongodb://"+silent.Addr().String()+"/?serverSelectionTimeoutMS=100")
	_, err = ForUsers().Open(t.Context(), StandaloneServer, OpenOptions{})
	require.ErrorContains(t, err, EnvURI)
}

// useEmptyMachine simulates a machine without Docker, mongod or a cache. If micromamba is not empty, it
// becomes a shell script of that name, the only program on PATH.
func useEmptyMachine(t *testing.T, micromamba string) {
	t.Helper()
	for _, name := range []string{EnvURI, EnvRSURI, "XDG_CACHE_HOME"} {
		t.Setenv(name, "")
	}
	t.Setenv("HOME", t.TempDir())
	t.Setenv(EnvServer, "uri,path,conda")
	path := t.TempDir()
	t.Setenv("PATH", path)
	if micromamba != "" {
		require.NoError(t, os.WriteFile(filepath.Join(path, "micromamba"), []byte("#!/bin/sh\n"+micromamba), 0o755))
	}
}

func TestNoServerErrorSaysWhatToInstall(t *testing.T) {
	for name, micromamba := range map[string]string{"NoMicromamba": "", "NoDownload": "echo 'not\nfound' >&2; exit 1"} {
		t.Run(name, func(t *testing.T) {
			useEmptyMachine(t, micromamba)
			_, err := ForUsers().Open(t.Context(), StandaloneServer, OpenOptions{})
			require.ErrorContains(t, err, "install Docker, a local mongod, or micromamba, or set "+EnvURI)
			require.NotContains(t, err.Error(), "\n")
		})
	}
}

func TestAdviceOnWindowsNamesOnlySourcesThatWork(t *testing.T) {
	t.Parallel()
	require.Regexp(t, "Linux containers, or start a mongod and set "+EnvURI+"$", noServerAdvice(ReplicaSetOfOne, false))
	require.Regexp(t, ": start one and set "+EnvShardedURI+"$", noServerAdvice(ShardedServer, false))
}

func TestConcurrentInstallsRunOnceAndReplacePartialInstall(t *testing.T) {
	useEmptyMachine(t, `echo "$@" >>"$HOME/calls"
/bin/mkdir -p "$4/bin" && echo '#!/bin/sh' >"$4/bin/mongod" && /bin/chmod +x "$4/bin/mongod"`)
	t.Setenv(EnvVersion, "7.0.1")
	dir, err := cacheDir()
	require.NoError(t, err)
	require.NoError(t, os.MkdirAll(filepath.Join(dir, "bin"), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "bin", "mongod"), []byte("#!/bin/sh\n"), 0o755)) // an interrupted installation
	_, err = Find()
	require.ErrorIs(t, err, ErrNotFound)
	var all sync.WaitGroup
	var errs [4]error
	for i := range errs {
		all.Go(func() { _, errs[i] = FromConda.binary(t.Context()) })
	}
	all.Wait()
	require.NoError(t, errors.Join(errs[:]...))
	calls, err := os.ReadFile(filepath.Join(os.Getenv("HOME"), "calls"))
	require.NoError(t, err)
	_, err = Find()
	require.NoError(t, err)
	require.Equal(t, "create --yes --prefix "+dir+" --override-channels --channel conda-forge mongodb=7.0.1\n", string(calls))
}

func TestFailedInstallLeavesNoFiles(t *testing.T) {
	useEmptyMachine(t, `/bin/mkdir -p "$4/bin"; echo 'mongodb=1
  does not exist' >&2; exit 3`)
	_, err := FromConda.Open(t.Context(), StandaloneServer, OpenOptions{})
	var missing *UnavailableError
	require.ErrorAs(t, err, &missing)
	require.ErrorContains(t, err, "micromamba create: mongodb=1 does not exist")
	dir, err := cacheDir()
	require.NoError(t, err)
	require.NoDirExists(t, dir)
}

// requireBinary returns the path of a mongod, and skips the test if servers come only from Docker or a URI.
func requireBinary(t *testing.T) string {
	t.Helper()
	binary, err := allSources.Binary(t.Context())
	if err != nil {
		openServer(t, StandaloneServer, OpenOptions{}) // fails the test if there is no server at all
		t.Skip(err)
	}
	return binary
}

func TestOpenStopsOnContextCancel(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := openProcess(ctx, requireBinary(t), StandaloneServer, OpenOptions{})
	require.ErrorIs(t, err, context.Canceled)
}

func TestMemoryOptionUsesTmpfsIfAvailable(t *testing.T) {
	t.Parallel()
	server, err := openProcess(t.Context(), requireBinary(t), StandaloneServer, OpenOptions{Memory: true})
	require.NoError(t, err)
	defer server.Stop()
	var reply bson.Raw
	require.NoError(t, withClient(t.Context(), server.URI, func(client *mongo.Client) (err error) {
		reply, err = client.Database("admin").RunCommand(t.Context(), bson.D{{Key: "getCmdLineOpts", Value: 1}}).Raw()
		return err
	}))
	path := reply.Lookup("parsed", "storage", "dbPath").StringValue()
	require.True(t, strings.HasPrefix(path, cmp.Or(tmpfsDir(), os.TempDir())), path)
	server.Stop()
	require.NoDirExists(t, path)
}
