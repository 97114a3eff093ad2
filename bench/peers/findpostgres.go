package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
)

// findPostgres returns the directory of PostgreSQL's binaries. If there is none and this process is root, it
// installs PostgreSQL with apt-get.
func findPostgres(ctx context.Context) (string, error) {
	if folder := installedPostgres(); folder != "" {
		return folder, nil
	}
	if _, err := exec.LookPath("apt-get"); err != nil || os.Getuid() != 0 {
		return "", errors.New("PostgreSQL is missing: install your system's package for its server (postgresql), or run this as root where there is apt-get")
	}
	if err := installPostgres(ctx); err != nil {
		return "", fmt.Errorf("PostgreSQL is missing, and apt-get cannot install it: %w", err)
	}
	if folder := installedPostgres(); folder != "" {
		return folder, nil
	}
	return "", errors.New("apt-get installed PostgreSQL, but initdb is neither on PATH nor in /usr/lib/postgresql")
}

// installedPostgres searches PATH, then Debian's versioned directories, and returns "" if PostgreSQL is in
// neither.
func installedPostgres() string {
	if initdb, err := exec.LookPath("initdb"); err == nil {
		if initdb, err = filepath.EvalSymlinks(initdb); err == nil {
			return filepath.Dir(initdb)
		}
	}
	found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	if len(found) == 0 {
		return ""
	}
	return filepath.Dir(slices.Max(found))
}

// debianPolicyScript decides whether Debian packages may start services. Exit code 101 stops the package from
// starting its own server.
const debianPolicyScript = "/usr/sbin/policy-rc.d"

func installPostgres(ctx context.Context) error {
	fmt.Println("installing PostgreSQL with apt-get; it will remain installed")
	if _, err := os.Stat(debianPolicyScript); errors.Is(err, os.ErrNotExist) {
		if err := os.WriteFile(debianPolicyScript, []byte("#!/bin/sh\nexit 101\n"), 0o755); err != nil {
			return err
		}
		defer func() { _ = os.Remove(debianPolicyScript) }()
	}
	for _, args := range [][]string{{"update"}, {"install", "-y", "--no-install-recommends", "postgresql"}} {
		cmd := exec.CommandContext(ctx, "apt-get", append([]string{"-qq"}, args...)...)
		cmd.Env = append(os.Environ(), "DEBIAN_FRONTEND=noninteractive")
		if out, err := cmd.CombinedOutput(); err != nil {
			return fmt.Errorf("%w: %s", err, lastLine(out))
		}
	}
	return nil
}
