package scripts_test

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// With core.autocrlf=true, the default of Git for Windows, a checkout would otherwise break the scripts, the embedded
// files, the golden files and gofmt.
func TestEveryFileIsCheckedOutWithLF(t *testing.T) {
	t.Parallel()
	out, err := exec.CommandContext(t.Context(), "git", "-C", "../..", "ls-files", "--eol").CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NotEmpty(t, out)
	for line := range strings.Lines(string(out)) {
		require.Contains(t, line, "attr/text=auto eol=lf")
	}
}
