package compat

import (
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/compat/release"
)

// TestAPI fails if apidiff finds an incompatible change in a public package since the latest release.
func TestAPI(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	source := b.source(t, latestRelease)
	apidiff := runInDir(t, filepath.Join(moduleRoot, "scripts", "tools"), "go", "tool", "-n", "apidiff")
	for _, module := range []string{".", "otelmongostore"} {
		released := exportAPI(t, apidiff, source, module)
		current := exportAPI(t, apidiff, moduleRoot, module)
		for change := range strings.Lines(runInDir(t, moduleRoot, apidiff, "-m", "-incompatible", released, current)) {
			t.Errorf("module in %q: %s", module, change)
		}
	}
}

// exportAPI writes the API of the module in a directory under root to a file, and returns the file's path.
func exportAPI(t *testing.T, apidiff, root, dir string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "api")
	module := path.Join("github.com/execstore/mongostore", dir)
	require.NoError(t, release.ExportAPI(t.Context(), apidiff, filepath.Join(root, dir), module, file))
	return file
}

// runInDir runs a command in dir and returns its standard output. It fails the test if the command fails.
func runInDir(t *testing.T, dir, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	cmd.Env = append(cmd.Environ(), "GOWORK=off")
	out, err := cmd.Output()
	require.NoError(t, err, "%s %q: %s", name, args, &stderr)
	return strings.TrimSpace(string(out))
}
