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

// runCommand runs a command and returns its trimmed stdout. On failure, the error contains its stderr on one
// line.
func runCommand(ctx context.Context, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) } // SIGINT lets the command clean up
	cmd.WaitDelay = 5 * time.Second
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if ctx.Err() != nil {
		return "", fmt.Errorf("%s %s: %w", filepath.Base(name), args[0], ctx.Err())
	}
	if message := oneLine(stderr.String()); err != nil && message != "" {
		return "", fmt.Errorf("%s %s: %.300s", filepath.Base(name), args[0], message)
	}
	if err != nil {
		return "", fmt.Errorf("%s %s: %w", filepath.Base(name), args[0], err)
	}
	return strings.TrimSpace(string(out)), nil
}

func oneLine(text string) string { return strings.Join(strings.Fields(text), " ") }
