package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAPI fails if apidiff finds an incompatible change in a public package since any release.
func TestAPI(t *testing.T) {
	t.Parallel()
	eachRelease(t, "executions.json", func(t *testing.T, folder string) {
		source := sourceOf(t, filepath.Base(folder))
		apidiff := runIn(t, filepath.Join(moduleRoot, "tools"), "go", "tool", "-n", "apidiff")
		for _, pkg := range []string{".", "outbox", "monitor", "mongostoretest", "otelmongostore"} {
			if _, err := os.Stat(filepath.Join(source, pkg)); os.IsNotExist(err) {
				continue // added after this release
			}
			t.Run(filepath.Join("mongostore", pkg), func(t *testing.T) {
				released := filepath.Join(t.TempDir(), "api")
				importPath := filepath.Join("github.com/execstore/mongostore", pkg)
				runIn(t, filepath.Join(source, pkg), apidiff, "-w", released, importPath)
				require.Empty(t, runIn(t, filepath.Join(moduleRoot, pkg), apidiff, "-incompatible", released, importPath))
			})
		}
	})
}

// runIn returns the standard output of a command that must succeed.
func runIn(t *testing.T, dir, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	cmd.Env = append(cmd.Environ(), "GOWORK=off")
	out, err := cmd.Output()
	require.NoError(t, err, "%s %q: %s", name, args, &stderr)
	return strings.TrimSpace(string(out))
}
