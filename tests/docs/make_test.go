package docs_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// On a machine without Go, the README's two commands must say what to install.
func TestMakeSaysThatGoIsMissing(t *testing.T) {
	t.Parallel()
	if _, err := exec.LookPath("make"); err != nil {
		t.Skip(err)
	}
	for _, target := range []string{"demo", "test"} {
		cmd := exec.CommandContext(t.Context(), "env", "-u", "MAKEFLAGS", "-u", "MAKELEVEL", "make", target, "GO=no-such-go")
		cmd.Dir = root
		out, err := cmd.CombinedOutput()
		require.Error(t, err)
		require.Contains(t, string(out), "Go not found: install Go")
		require.Equal(t, 1, strings.Count(string(out), "\n"), "%s", out)
	}
}
