package mongod

import (
	"cmp"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
)

// EnvVersion is the version of MongoDB that [Fetch] installs, as in 7.0.34.
const EnvVersion = "MONGOSTORE_TEST_VERSION"

// defaultVersion is the newest that conda-forge has built for production: its MongoDB 8 is a debug build.
const defaultVersion = "7.0.34"

func version() string { return cmp.Or(os.Getenv(EnvVersion), defaultVersion) }

// ErrNotFound is returned when no mongod is installed here.
var ErrNotFound = errors.New("no mongod on PATH or in the project's cache")

// Find returns the path of a mongod: the one on PATH, or else the one that [Fetch] has installed.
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

// complete is the file that [Fetch] leaves beside a mongod at last.
const complete = "complete"

// cacheFolder is where [Fetch] installs its mongod.
func cacheFolder() (string, error) {
	cache, err := os.UserCacheDir()
	return filepath.Join(cache, "mongostore", "mongodb-"+version()), err
}
