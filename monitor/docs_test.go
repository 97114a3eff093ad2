package monitor_test

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The Go code in docs/monitor.md must be a copy of example_test.go, which is compiled.
func TestDocsCodeMatchesExample(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../docs/monitor.md")
	require.NoError(t, err)
	example, err := os.ReadFile("example_test.go")
	require.NoError(t, err)
	_, code, found := strings.Cut(string(page), "```go\n")
	code, _, ended := strings.Cut(code, "```")
	require.True(t, found && ended)
	require.Contains(t, string(example), code)
}
