//go:build unix

package mongod

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const fakeMongod = "#!/bin/sh\necho db version\n"

// buildArchive returns a .tgz that contains one program and a file that must not be extracted.
func buildArchive(t *testing.T, name, program string) []byte {
	t.Helper()
	var archive bytes.Buffer
	zipped := gzip.NewWriter(&archive)
	files := tar.NewWriter(zipped)
	for _, name := range []string{"mongodb/README", "mongodb/bin/" + name} {
		require.NoError(t, files.WriteHeader(&tar.Header{Name: name, Mode: 0o755, Size: int64(len(program))}))
		_, err := io.WriteString(files, program)
		require.NoError(t, err)
	}
	require.NoError(t, files.Close())
	require.NoError(t, zipped.Close())
	return archive.Bytes()
}

// mirrorHandler serves the checksum of published, and delegates requests for the archive to send.
func mirrorHandler(published []byte, send http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		switch {
		case !strings.HasPrefix(r.URL.Path, "/mirror/"):
			http.NotFound(w, r)
		case strings.HasSuffix(r.URL.Path, ".tgz.sha256"):
			fmt.Fprintf(w, "%x  mongodb.tgz\n", sha256.Sum256(published))
		default:
			send(w, r)
		}
	}
}

func serveBytes(data []byte, contentLength int) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Length", strconv.Itoa(contentLength))
		_, _ = w.Write(data)
	}
}

func validMirrorHandler(archive []byte) http.HandlerFunc {
	return mirrorHandler(archive, serveBytes(archive, len(archive)))
}

// useMirror directs downloads to a local server. The URL contains a password, which must not appear in any
// message.
func useMirror(t *testing.T, handler http.Handler) *httptest.Server {
	t.Helper()
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	t.Setenv(EnvServer, "")
	t.Setenv(EnvMirror, "http://user:secret@"+server.Listener.Addr().String()+"/mirror")
	if _, err := archiveURL(); err != nil {
		t.Skip(err)
	}
	return server
}

func requireInstalled(t *testing.T) {
	t.Helper()
	binary, err := allSources.Binary(t.Context())
	require.NoError(t, err)
	program, err := os.ReadFile(binary)
	require.NoError(t, err)
	require.Equal(t, fakeMongod, string(program))
	dir := filepath.Dir(filepath.Dir(binary))
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	require.NoError(t, err)
	require.Equal(t, []string{filepath.Join(dir, "bin"), filepath.Join(dir, installedMarker)}, files)
}

func TestDownloadIsCached(t *testing.T) {
	useEmptyMachine(t, "")
	server := useMirror(t, validMirrorHandler(buildArchive(t, "mongod", fakeMongod)))
	requireInstalled(t)
	server.Close()
	requireInstalled(t)
}

func TestCacheWithoutRouterSaysWhatToDelete(t *testing.T) {
	useEmptyMachine(t, "")
	useMirror(t, validMirrorHandler(buildArchive(t, "mongod", fakeMongod)))
	_, err := allSources.ShardedBinary(t.Context())
	require.ErrorContains(t, err, "no mongos in the cached installation: delete ")
}

func TestFailedDownloadReportsOneLineAndCachesNothing(t *testing.T) {
	good := buildArchive(t, "mongod", fakeMongod)
	half := good[:len(good)/2]
	for name, c := range map[string]struct {
		handler http.HandlerFunc // nil if the mirror is down
		reason  string
	}{
		"Offline":           {nil, "connection refused"},
		"NotFound":          {http.NotFound, "checksum file: HTTP status 404"},
		"ArchiveNotFound":   {mirrorHandler(good, http.NotFound), ".tgz: HTTP status 404"},
		"LoginPage":         {serveBytes([]byte("<html>"), 6), "does not begin with a SHA-256 checksum"},
		"TruncatedTransfer": {mirrorHandler(good, serveBytes(half, len(good))), "unexpected EOF"},
		"TruncatedFile":     {mirrorHandler(good, serveBytes(half, len(half))), "but the published checksum is"},
		"WrongChecksum":     {mirrorHandler(half, serveBytes(good, len(good))), "but the published checksum is"},
		"NoMongod":          {validMirrorHandler(buildArchive(t, "mongos", fakeMongod)), "has no bin/mongod"},
		"MissingLibrary":    {validMirrorHandler(buildArchive(t, "mongod", "#!/bin/sh\necho no libcurl.so.4 >&2; exit 127")), "no libcurl.so.4"},
	} {
		t.Run(name, func(t *testing.T) {
			useEmptyMachine(t, "")
			if server := useMirror(t, c.handler); c.handler == nil {
				server.Close()
			}
			_, err := allSources.Open(t.Context(), StandaloneServer, OpenOptions{})
			require.ErrorContains(t, err, "install Docker, a local mongod, or micromamba")
			require.ErrorContains(t, err, c.reason)
			require.NotRegexp(t, "\n|secret", err.Error())
			dir, err := cacheDir()
			require.NoError(t, err)
			require.NoDirExists(t, dir)

			useMirror(t, validMirrorHandler(good))
			requireInstalled(t)
		})
	}
}

func TestDownloadReportsInvalidSetting(t *testing.T) {
	for name, value := range map[string]string{EnvMirror: "mirror/mongodb", EnvVersion: "7/../other"} {
		t.Run(name, func(t *testing.T) {
			useEmptyMachine(t, "")
			useMirror(t, http.NotFoundHandler())
			t.Setenv(name, value)
			_, err := allSources.Binary(t.Context())
			require.ErrorContains(t, err, name)
		})
	}
}

func TestStalledDownloadTimesOut(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	}))
	defer server.Close()
	address, err := url.Parse(server.URL)
	require.NoError(t, err)
	err = httpGet(t.Context(), address, 50*time.Millisecond, func(body io.Reader, _ int64) error {
		_, err := io.ReadAll(body)
		return err
	})
	require.EqualError(t, err, "no data for 50ms")
}

// downloaderEnv makes the test binary download a mongod and exit.
const downloaderEnv = "MONGOD_TEST_DOWNLOADER"

func runDownloader() {
	if _, err := FromDownload.binary(context.Background()); err != nil {
		logf("%v", err)
		os.Exit(1)
	}
	os.Exit(0)
}

// startDownloader starts a downloading process and waits for its first line of output, which must contain
// want.
func startDownloader(t *testing.T, want string) (*exec.Cmd, io.Reader) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0])
	cmd.Env = append(os.Environ(), downloaderEnv+"=1")
	stderr, err := cmd.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	lines := bufio.NewReader(stderr)
	line, err := lines.ReadString('\n')
	require.NoError(t, err)
	require.Contains(t, line, want)
	require.NotContains(t, line, "secret")
	return cmd, lines
}

func TestTwoProcessesDownloadConcurrently(t *testing.T) {
	archive := buildArchive(t, "mongod", fakeMongod)
	for name, killFirst := range map[string]bool{"OneDownloads": false, "FirstIsKilled": true} {
		t.Run(name, func(t *testing.T) {
			useEmptyMachine(t, "")
			var downloads atomic.Int32
			held, release := context.WithCancel(t.Context())
			defer release()
			useMirror(t, mirrorHandler(archive, func(w http.ResponseWriter, r *http.Request) {
				downloads.Add(1)
				<-held.Done()
				serveBytes(archive, len(archive))(w, r)
			}))
			first, firstOutput := startDownloader(t, "downloading http://")
			second, secondOutput := startDownloader(t, "waiting for another process")
			if killFirst {
				require.NoError(t, first.Process.Kill())
			}
			release()
			output, err := io.ReadAll(io.MultiReader(firstOutput, secondOutput))
			require.NoError(t, err)
			require.Equal(t, killFirst, first.Wait() != nil, "%s", output)
			require.NoError(t, second.Wait(), "%s", output)
			require.Equal(t, 1, strings.Count(string(output), "(100%)"), "%s", output)
			if !killFirst {
				require.EqualValues(t, 1, downloads.Load())
			}
			requireInstalled(t)
		})
	}
}
