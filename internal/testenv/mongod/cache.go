package mongod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// EnvVersion is the environment variable that selects the MongoDB version to install, such as 7.0.34.
const EnvVersion = "MONGOSTORE_TEST_VERSION"

// defaultVersion is the newest MongoDB with a release build on conda-forge, whose MongoDB 8 is a debug build.
const defaultVersion = "7.0.34"

func mongoVersion() string { return cmp.Or(os.Getenv(EnvVersion), defaultVersion) }

// ErrNotFound is returned by [Find] if no mongod is installed.
var ErrNotFound = errors.New("no mongod on PATH or in the project's cache")

// Find returns the path of the mongod on PATH, or else of the cached mongod.
func Find() (string, error) {
	if path, err := exec.LookPath("mongod"); err == nil {
		return filepath.Abs(path)
	}
	dir, err := cacheDir()
	if err != nil {
		return "", ErrNotFound
	}
	if _, err := os.Stat(filepath.Join(dir, installedMarker)); err != nil {
		return "", ErrNotFound
	}
	return filepath.Join(dir, "bin", "mongod"), nil
}

// findRouter returns the path of the mongos next to a mongod. One from elsewhere might be of another version.
func findRouter(binary string) (string, error) {
	bin := filepath.Dir(binary)
	router, err := exec.LookPath(filepath.Join(bin, "mongos"))
	if err == nil {
		return router, nil
	}
	if dir, err := cacheDir(); err == nil && dir == filepath.Dir(bin) {
		return "", fmt.Errorf("no mongos in the cached installation: delete %s to install it again", dir)
	}
	return "", fmt.Errorf("no mongos next to %s", binary)
}

// installedMarker is the name of the file that marks a finished installation.
const installedMarker = "complete"

// cacheDir returns the directory in which the selected MongoDB version is installed.
func cacheDir() (string, error) {
	if strings.ContainsAny(mongoVersion(), `/\`) { // installOnce deletes this directory, so it must stay inside the cache
		return "", fmt.Errorf("%s=%q is not a version such as %s", EnvVersion, mongoVersion(), defaultVersion)
	}
	cache, err := os.UserCacheDir()
	return filepath.Join(cache, "mongostore", "mongodb-"+mongoVersion()), err
}

// installTimeout limits an installation, including the wait for another process that is installing.
const installTimeout = 30 * time.Minute

// installOnce returns the path of the cached mongod. If there is none, it calls install, which must create
// bin/mongod in the directory. A file lock lets one process install while the others wait.
func installOnce(ctx context.Context, install func(ctx context.Context, dir string) error) (string, error) {
	dir, err := cacheDir()
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, installTimeout)
	defer cancel()
	unlock, err := lockFile(ctx, dir+".lock")
	if err != nil {
		return "", err
	}
	defer unlock()
	binary := filepath.Join(dir, "bin", "mongod")
	marker := filepath.Join(dir, installedMarker)
	if _, err := os.Stat(marker); err == nil {
		return binary, nil
	}
	if err := os.RemoveAll(dir); err != nil { // a killed process may have left a partial installation
		return "", err
	}
	if err = install(ctx, dir); err == nil {
		err = checkExecutable(ctx, binary)
	}
	if err != nil {
		_ = os.RemoveAll(dir) // if this fails, the next attempt removes the directory
		return "", err
	}
	return binary, os.WriteFile(marker, nil, 0o644)
}

// checkExecutable runs mongod --version to detect a missing shared library or an unsupported processor.
func checkExecutable(ctx context.Context, binary string) error {
	for {
		_, err := runCommand(ctx, binary, "--version")
		// Retry on ETXTBSY: a child forked while the file was being written keeps it open until the child's
		// exec.
		if !errors.Is(err, syscall.ETXTBSY) {
			return err
		}
		time.Sleep(10 * time.Millisecond)
	}
}
