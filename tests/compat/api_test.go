package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/compat/release"
)

// TestAPI fails if apidiff finds an incompatible change in a public package since any release.
func TestAPI(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	var (
		once       sync.Once // shared by all releases, because loading a module takes seconds
		apidiff    string
		current    map[string]string
		currentDir = t.TempDir()
	)
	forEachRelease(t, "executions.json", func(t *testing.T, dir string) {
		source := b.source(t, filepath.Base(dir))
		once.Do(func() {
			apidiff = runInDir(t, filepath.Join(moduleRoot, "scripts", "tools"), "go", "tool", "-n", "apidiff")
			current = exportAPI(t, apidiff, moduleRoot, currentDir)
		})
		require.NotEmpty(t, current, "another subtest has failed to export the current API")
		for path, released := range exportAPI(t, apidiff, source, t.TempDir()) {
			require.Contains(t, current, path)
			for change := range strings.Lines(runInDir(t, moduleRoot, apidiff, "-m", "-incompatible", released, current[path])) {
				t.Errorf("%s %s", path, change)
			}
		}
	})
}

// exportAPI writes the API of each module under root to a file in dir, and returns the files by module path.
func exportAPI(t *testing.T, apidiff, root, dir string) map[string]string {
	t.Helper()
	files := map[string]string{}
	for _, module := range []string{".", "otelmongostore"} {
		if _, err := os.Stat(filepath.Join(root, module)); os.IsNotExist(err) {
			continue // the module was added after this release
		}
		path := filepath.Join("github.com/execstore/mongostore", module)
		files[path] = filepath.Join(dir, filepath.Base(path))
		require.NoError(t, release.ExportAPI(t.Context(), apidiff, filepath.Join(root, module), path, files[path]))
	}
	return files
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
