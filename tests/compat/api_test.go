package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAPI fails if apidiff finds an incompatible change in a public package since any release.
func TestAPI(t *testing.T) {
	t.Parallel()
	var (
		once       sync.Once // shared by all releases, because loading a module takes seconds
		current    map[string]string
		currentDir = t.TempDir()
	)
	forEachRelease(t, "executions.json", func(t *testing.T, dir string) {
		source := extractRelease(t, filepath.Base(dir))
		for _, private := range []string{"cmd", "docs", "examples", "scripts", "tests"} { // not API, and slow to compile
			require.NoError(t, os.RemoveAll(filepath.Join(source, private)))
		}
		apidiff := runInDir(t, filepath.Join(moduleRoot, "tools"), "go", "tool", "-n", "apidiff")
		exported := exportAPI(t, apidiff, source, t.TempDir())
		once.Do(func() { current = exportAPI(t, apidiff, moduleRoot, currentDir) })
		for path, released := range exported {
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
		runInDir(t, filepath.Join(root, module), apidiff, "-m", "-w", files[path], path)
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
