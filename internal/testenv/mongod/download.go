package mongod

import (
	"archive/tar"
	"bytes"
	"cmp"
	"compress/gzip"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"
)

// EnvMirror is the base URL of a mirror of MongoDB's download site, with the same paths.
const EnvMirror = "MONGOSTORE_TEST_MIRROR"

const (
	downloadSite = "https://fastdl.mongodb.org"
	// stallTimeout is how long a download may receive no data before it is aborted.
	stallTimeout = time.Minute
)

// installFromArchive downloads MongoDB's official archive, verifies its published checksum and
// extracts mongod and mongos.
func installFromArchive(ctx context.Context, dir string) error {
	address, err := archiveURL()
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Join(dir, "bin"), 0o755); err != nil {
		return err
	}
	archive, err := os.Create(filepath.Join(dir, "archive.tgz"))
	if err != nil {
		return err
	}
	if err = downloadVerified(ctx, address, archive); err == nil {
		err = extractServers(archive, filepath.Join(dir, "bin"))
	}
	if err := errors.Join(err, archive.Close(), os.Remove(archive.Name())); err != nil {
		return fmt.Errorf("cannot download %s: %w; retry or set %s", address.Redacted(), err, EnvMirror)
	}
	return nil
}

func archiveURL() (*url.URL, error) {
	site, err := url.Parse(cmp.Or(os.Getenv(EnvMirror), downloadSite))
	if err != nil || site.Host == "" || site.Scheme != "http" && site.Scheme != "https" {
		return nil, fmt.Errorf("%s is not an http or https URL", EnvMirror) // omit the value, which may contain a password
	}
	osRelease, _ := os.ReadFile("/etc/os-release") // if the file is missing, the default build is used
	path, err := archivePath(runtime.GOOS, runtime.GOARCH, string(osRelease), mongoVersion())
	return site.JoinPath(path), err
}

func downloadVerified(ctx context.Context, address *url.URL, to io.Writer) error {
	want, err := fetchChecksum(ctx, *address)
	if err != nil {
		return fmt.Errorf("checksum file: %w", err)
	}
	logf("downloading %s", address.Redacted())
	hash := sha256.New()
	err = httpGet(ctx, address, stallTimeout, func(body io.Reader, size int64) error {
		_, err := io.Copy(io.MultiWriter(to, hash, &progressWriter{total: size}), body)
		return err
	})
	if got := hash.Sum(nil); err == nil && !bytes.Equal(got, want) {
		return fmt.Errorf("archive has SHA-256 checksum %x, but the published checksum is %x", got, want)
	}
	return err
}

// fetchChecksum downloads the archive's .sha256 file, which is in shasum format, and returns the checksum.
func fetchChecksum(ctx context.Context, address url.URL) (sum []byte, err error) {
	address.Path += ".sha256"
	err = httpGet(ctx, &address, stallTimeout, func(body io.Reader, _ int64) error {
		text, err := io.ReadAll(io.LimitReader(body, 2*sha256.Size))
		if err != nil {
			return err
		}
		if sum, err = hex.DecodeString(string(text)); err != nil || len(sum) != sha256.Size {
			return errors.New("content does not begin with a SHA-256 checksum")
		}
		return nil
	})
	return sum, err
}

// httpGet passes the response body and its size (-1 if unknown) to read. It fails if no data arrives for the
// duration stall.
func httpGet(ctx context.Context, address *url.URL, stall time.Duration, read func(body io.Reader, size int64) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timer := time.AfterFunc(stall, func() { cancel(fmt.Errorf("no data for %s", stall)) })
	defer timer.Stop()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address.String(), nil)
	if err != nil {
		return err
	}
	// Keep-alives would look like leaked goroutines to a test, and decompression would change the checksum.
	client := http.Client{Transport: &http.Transport{Proxy: http.ProxyFromEnvironment, DisableKeepAlives: true, DisableCompression: true}}
	response, err := client.Do(request)
	if err != nil {
		return cmp.Or(context.Cause(ctx), errors.Unwrap(err)) // unwrap because the caller adds the URL
	}
	defer func() { _ = response.Body.Close() }()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("HTTP status %d", response.StatusCode)
	}
	if err := read(io.TeeReader(response.Body, watchdog{timer, stall}), response.ContentLength); err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	return nil
}

// watchdog restarts a timer on every write.
type watchdog struct {
	timer   *time.Timer
	timeout time.Duration
}

func (w watchdog) Write(data []byte) (int, error) {
	w.timer.Reset(w.timeout)
	return len(data), nil
}

// progressWriter prints a line for every 10 MB written to it, and one at the end.
type progressWriter struct{ done, total int64 }

func (p *progressWriter) Write(data []byte) (int, error) {
	const (
		megabyte = 1_000_000
		step     = 10_000_000
	)
	before := p.done
	p.done += int64(len(data))
	switch {
	case before/step == p.done/step && p.done != p.total:
	case p.total > 0:
		logf("downloaded %d of %d MB (%d%%)", p.done/megabyte, p.total/megabyte, 100*p.done/p.total)
	default:
		logf("downloaded %d MB", p.done/megabyte)
	}
	return len(data), nil
}

// extractServers writes the archive's bin/mongod and bin/mongos to dir. Only mongod is required, because most
// tests need no router. Names from the archive are never used as file paths.
func extractServers(archive io.ReadSeeker, dir string) error {
	if _, err := archive.Seek(0, io.SeekStart); err != nil {
		return err
	}
	unzipped, err := gzip.NewReader(archive)
	if err != nil {
		return err
	}
	missing := map[string]bool{"mongod": true, "mongos": true}
	for files := tar.NewReader(unzipped); len(missing) > 0; {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		for name := range missing {
			if header.Typeflag == tar.TypeReg && strings.HasSuffix("/"+header.Name, "/bin/"+name) {
				delete(missing, name)
				if err := writeExecutable(filepath.Join(dir, name), files); err != nil {
					return err
				}
			}
		}
	}
	if missing["mongod"] {
		return errors.New("the archive has no bin/mongod")
	}
	return nil
}

func writeExecutable(path string, from io.Reader) error {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_EXCL|os.O_WRONLY, 0o755)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, from)
	return errors.Join(err, file.Sync(), file.Close())
}
