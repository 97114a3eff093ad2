package compat

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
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
		for _, module := range []string{".", "otelmongostore"} {
			if _, err := os.Stat(filepath.Join(source, module)); os.IsNotExist(err) {
				continue // added after this release
			}
			released, path := filepath.Join(t.TempDir(), "api"), filepath.Join("github.com/execstore/mongostore", module)
			runIn(t, filepath.Join(source, module), apidiff, "-m", "-w", released, path)
			for change := range strings.Lines(runIn(t, filepath.Join(moduleRoot, module), apidiff, "-m", "-incompatible", released, path)) {
				if !notPublic.MatchString(change) {
					t.Errorf("%s %s", path, change)
				}
			}
		}
	})
}

// notPublic matches a change in a package that is outside internal/ but not for users to import.
var notPublic = regexp.MustCompile(`^- (\./|package github.com/execstore/mongostore/)(cmd|docs|examples|scripts|tests)\b`)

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
