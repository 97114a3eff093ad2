// Freeze records a release in tests/compat/testdata/COMMIT: dumps of databases that the release wrote, and
// the responses of its command and monitor.
//
//	go run ./internal/testenv/withmongo -- go run ./tests/compat/freeze COMMIT
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"

	"github.com/execstore/mongostore/tests/compat/release"
)

const compatDir = "tests/compat"

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: freeze COMMIT (run from the module root)")
		os.Exit(2)
	}
	if err := freeze(context.Background(), os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "freeze:", err)
		os.Exit(1)
	}
}

func freeze(ctx context.Context, commit string) (err error) {
	dir, err := os.MkdirTemp("", "freeze-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	if err := release.Source(ctx, commit, dir, compatDir+"/stored", compatDir+"/surface", compatDir+"/workflows", compatDir+"/dump"); err != nil {
		return err
	}
	data, dump, command := filepath.Join(compatDir, "testdata", commit), filepath.Join(dir, "dump"), filepath.Join(dir, "command")
	if err := errors.Join(release.Build(ctx, dir, compatDir+"/dump", dump), release.Build(ctx, dir, "cmd/mongostore", command)); err != nil {
		return err
	}
	if err := os.MkdirAll(data, 0o755); err != nil {
		return err
	}
	cmd := exec.CommandContext(ctx, dump, data, command)
	cmd.Stderr = os.Stderr
	return cmd.Run()
}
