package otelmongostore_test

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The Go blocks of docs/observability.md must appear in the example files, so that they are compiled.
func TestDocsMatchExamples(t *testing.T) {
	t.Parallel()
	read := func(file string) string {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		return string(text)
	}
	blocks := strings.Split(read("../docs/observability.md"), "```go\n")[1:]
	require.Len(t, blocks, 3)
	for i, example := range []string{"example_test.go", "example_outbox_test.go", "example_flow_test.go"} {
		code, _, _ := strings.Cut(blocks[i], "```")
		require.Contains(t, read(example), code)
	}
}
