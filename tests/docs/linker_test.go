package docs_test

import (
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// If any reachable function calls reflect's Method, or MethodByName with a variable, the linker keeps the unused exported methods of
// the whole program. That adds almost 4 MB to every program that uses the library. Executing a text/template has the same effect.
func TestLinkerDropsUnusedMethods(t *testing.T) {
	t.Parallel()
	const advice = "look methods up only with MethodByName and a constant"
	require.Empty(t, findDynamicMethodLookups(t, "main.go"), advice)

	// The second program also contains the library's methods that main.go does not call.
	functions := findDynamicMethodLookups(t, "main.go", "keep_methods.go")
	require.Contains(t, functions, "main.init.0", "the test must recognise the linker's output")
	for _, name := range functions {
		require.NotContains(t, name, "github.com/execstore/mongostore", advice)
	}
}

// findDynamicMethodLookups links files of testdata/linker, and returns the functions that the linker marks as <ReflectMethod>.
func findDynamicMethodLookups(t *testing.T, files ...string) (functions []string) {
	t.Helper()
	goCommandMu.Lock()
	defer goCommandMu.Unlock()
	args := append([]string{"build", "-ldflags=-s -w -dumpdep", "-o", filepath.Join(t.TempDir(), "program")}, files...)
	build := exec.CommandContext(t.Context(), "go", args...)
	build.Dir = filepath.Join("testdata", "linker")
	out, err := build.CombinedOutput()
	require.NoError(t, err, "%s", out[max(len(out)-4096, 0):])
	for line := range strings.Lines(string(out)) {
		for symbol := range strings.SplitSeq(line, " -> ") {
			if name, _, isMarked := strings.Cut(symbol, " <ReflectMethod>"); isMarked {
				functions = append(functions, name)
			}
		}
	}
	slices.Sort(functions)
	return slices.Compact(functions)
}
