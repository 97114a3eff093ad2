package mongod

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// output runs a command and returns what it prints. The error is one line of what it says.
func output(ctx context.Context, name string, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) } // it removes what it has begun
	cmd.WaitDelay = 5 * time.Second
	var said strings.Builder
	cmd.Stderr = &said
	out, err := cmd.Output()
	if ctx.Err() != nil {
		return "", fmt.Errorf("%s %s: %w", filepath.Base(name), args[0], ctx.Err())
	}
	if err != nil {
		words := strings.Join(strings.Fields(said.String()), " ")
		return "", fmt.Errorf("%s %s: %.300s", filepath.Base(name), args[0], cmp.Or(words, err.Error()))
	}
	return strings.TrimSpace(string(out)), nil
}
