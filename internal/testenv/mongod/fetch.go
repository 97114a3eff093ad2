package mongod

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// fetchTimeout bounds the download, waiting for another process that does it included.
const fetchTimeout = 10 * time.Minute

// installers install packages from conda-forge, and take the same arguments.
var installers = []string{"micromamba", "mamba", "conda"}

// Fetch installs MongoDB from conda-forge into the project's cache, unless it is there, and returns the path of
// its mongod. Any number of processes may call it at once: one fetches, the others wait. The error is one line
// that says why it cannot.
func Fetch(ctx context.Context) (string, error) {
	folder, err := cacheFolder()
	if err != nil {
		return "", err
	}
	if err := os.MkdirAll(filepath.Dir(folder), 0o755); err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	unlock, err := lock(ctx, folder+".lock")
	if err != nil {
		return "", err
	}
	defer unlock()
	if _, err := os.Stat(filepath.Join(folder, complete)); err != nil {
		if err := install(ctx, folder); err != nil {
			return "", err
		}
	}
	return filepath.Join(folder, "bin", "mongod"), nil
}

// install leaves MongoDB in the folder, with the libraries that it needs. Until it is complete nobody takes it.
func install(ctx context.Context, folder string) error {
	installer, err := findInstaller()
	if err != nil {
		return err
	}
	if err := os.RemoveAll(folder); err != nil { // left by one that was killed
		return err
	}
	say("installing MongoDB %s from conda-forge by %s (about 100 MB)", version(), filepath.Base(installer))
	_, err = output(ctx, installer, "create", "--yes", "--prefix", folder, "--override-channels", "--channel", "conda-forge", "mongodb="+version())
	if err == nil {
		_, err = output(ctx, filepath.Join(folder, "bin", "mongod"), "--version")
	}
	if err != nil {
		_ = os.RemoveAll(folder) // else the next one does
		return err
	}
	return os.WriteFile(filepath.Join(folder, complete), nil, 0o644)
}

func findInstaller() (string, error) {
	for _, name := range installers {
		if path, err := exec.LookPath(name); err == nil {
			return path, nil
		}
	}
	return "", fmt.Errorf("no %s on PATH", strings.Join(installers, " or "))
}
