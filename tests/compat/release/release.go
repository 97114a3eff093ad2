// Package release extracts and builds a release from the git history, so that tests can compare its API with the current code and run
// both together.
package release

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
)

// ErrNoHistory is returned if the commit is unavailable because the source tree is a shallow clone or not a
// git repository.
var ErrNoHistory = errors.New("commit not found in git history")

// Source extracts the module at commit into dir, which must exist. It then replaces the given package
// directories with their current versions.
func Source(ctx context.Context, commit, dir string, packages ...string) error {
	root, err := commandOutput(ctx, "git", "rev-parse", "--show-toplevel")
	if err != nil {
		return errors.Join(ErrNoHistory, err)
	}
	root = strings.TrimSpace(root)
	if _, err := commandOutput(ctx, "git", "-C", root, "cat-file", "-e", commit+"^{commit}"); err != nil {
		return errors.Join(ErrNoHistory, err)
	}
	archive := filepath.Join(dir, "source.tar")
	if _, err := commandOutput(ctx, "git", "-C", root, "archive", "--output", archive, commit); err != nil {
		return err
	}
	if _, err := commandOutput(ctx, "tar", "-xf", archive, "-C", dir); err != nil {
		return err
	}
	for _, pkg := range packages {
		dst := filepath.Join(dir, pkg)
		if err := errors.Join(os.RemoveAll(dst), os.CopyFS(dst, os.DirFS(filepath.Join(root, pkg)))); err != nil {
			return err
		}
	}
	return os.Remove(archive)
}

// buildMu lets one build fill the cache for the others. Concurrent ones would each compile the library.
var buildMu sync.Mutex

// Build compiles a main package of the module in dir, and downloads the dependencies that the module cache lacks. It passes no flags for
// the compiler, because those would compile the standard library and the driver again. Omitting the debug information speeds up the linker.
func Build(ctx context.Context, dir, pkg, program string) error {
	buildMu.Lock()
	defer buildMu.Unlock()
	cmd := exec.CommandContext(ctx, "go", "build", "-buildvcs=false", "-ldflags=-w", "-o", program, "./"+pkg)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "GOWORK=off")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", pkg, err, out)
	}
	return nil
}

func commandOutput(ctx context.Context, name string, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, &stderr)
	}
	return string(out), nil
}
