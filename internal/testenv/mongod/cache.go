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

// EnvVersion is the version of MongoDB to install into the cache, as in 7.0.34.
const EnvVersion = "MONGOSTORE_TEST_VERSION"

// defaultVersion is the newest that conda-forge has built for production: its MongoDB 8 is a debug build.
const defaultVersion = "7.0.34"

func version() string { return cmp.Or(os.Getenv(EnvVersion), defaultVersion) }

// ErrNotFound is returned when no mongod is installed here.
var ErrNotFound = errors.New("no mongod on PATH or in the project's cache")

// Find returns the path of a mongod: the one on PATH, or else the one in the cache.
func Find() (string, error) {
	if path, err := exec.LookPath("mongod"); err == nil {
		return filepath.Abs(path)
	}
	folder, err := cacheFolder()
	if err != nil {
		return "", ErrNotFound
	}
	if _, err := os.Stat(filepath.Join(folder, complete)); err != nil {
		return "", ErrNotFound
	}
	return filepath.Join(folder, "bin", "mongod"), nil
}

// complete names the file that marks a finished installation.
const complete = "complete"

// cacheFolder is where the chosen version is installed.
func cacheFolder() (string, error) {
	if strings.ContainsAny(version(), `/\`) { // the folder is removed before an installation
		return "", fmt.Errorf("%s=%q is not a version such as %s", EnvVersion, version(), defaultVersion)
	}
	cache, err := os.UserCacheDir()
	return filepath.Join(cache, "mongostore", "mongodb-"+version()), err
}

// installTimeout bounds an installation, including the wait for another process's.
const installTimeout = 30 * time.Minute

// installOnce returns the path of the cached mongod. If there is none, it calls install, which must
// create bin/mongod in the folder. Of several processes one installs and the others wait.
func installOnce(ctx context.Context, install func(ctx context.Context, folder string) error) (string, error) {
	folder, err := cacheFolder()
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(filepath.Dir(folder), 0o755); err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, installTimeout)
	defer cancel()
	unlock, err := lock(ctx, folder+".lock")
	if err != nil {
		return "", err
	}
	defer unlock()
	binary, marker := filepath.Join(folder, "bin", "mongod"), filepath.Join(folder, complete)
	if _, err := os.Stat(marker); err == nil {
		return binary, nil
	}
	if err := os.RemoveAll(folder); err != nil { // left by a process that was killed
		return "", err
	}
	if err = install(ctx, folder); err == nil {
		err = checkRuns(ctx, binary)
	}
	if err != nil {
		_ = os.RemoveAll(folder) // otherwise the next attempt does
		return "", err
	}
	return binary, os.WriteFile(marker, nil, 0o644)
}

// checkRuns reports a missing shared library or an unsupported processor.
func checkRuns(ctx context.Context, binary string) error {
	for {
		_, err := output(ctx, binary, "--version")
		// A child that was forked while the file was being written keeps it open until its exec.
		if !errors.Is(err, syscall.ETXTBSY) {
			return err
		}
		time.Sleep(10 * time.Millisecond)
	}
}
