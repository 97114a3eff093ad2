// Package release gets earlier releases out of the history, to see what programs were
// written against and to run them beside today's code.
package release

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// ErrNoHistory is returned where the clone does not have the commit: it is shallow, or no
// clone at all.
var ErrNoHistory = errors.New("the clone does not have the commit")

// Source writes the module as it was at a commit into dir, which must exist. Packages
// are folders of today's module that are put there too, in place of their own: programs
// that work with the API of both.
func Source(ctx context.Context, commit, dir string, packages ...string) error {
	root, err := output(ctx, "git", "rev-parse", "--show-toplevel")
	if err != nil {
		return errors.Join(ErrNoHistory, err)
	}
	root = strings.TrimSpace(root)
	if _, err := output(ctx, "git", "-C", root, "cat-file", "-e", commit+"^{commit}"); err != nil {
		return errors.Join(ErrNoHistory, err)
	}
	archive := filepath.Join(dir, "source.tar")
	if _, err := output(ctx, "git", "-C", root, "archive", "--output", archive, commit); err != nil {
		return err
	}
	if _, err := output(ctx, "tar", "-xf", archive, "-C", dir); err != nil {
		return err
	}
	for _, pkg := range packages {
		there := filepath.Join(dir, pkg)
		if err := errors.Join(os.RemoveAll(there), os.CopyFS(there, os.DirFS(filepath.Join(root, pkg)))); err != nil {
			return err
		}
	}
	return os.Remove(archive)
}

// Build compiles a main package of the module in dir, with what the module cache has. -trimpath lets
// the build cache serve the same source in another folder.
func Build(ctx context.Context, dir, pkg, program string) error {
	cmd := exec.CommandContext(ctx, "go", "build", "-trimpath", "-o", program, "./"+pkg)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "GOPROXY=off", "GOWORK=off")
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("build %s: %w\n%s", pkg, err, out)
	}
	return nil
}

func output(ctx context.Context, name string, args ...string) (string, error) {
	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", name, strings.Join(args, " "), err, &stderr)
	}
	return string(out), nil
}
