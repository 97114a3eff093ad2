package docs_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var fileNameComment = regexp.MustCompile(`^// (\w+\.go)\n`)

// TestTestingPage follows docs/testing.md and then docs/store/testing.md. It saves each Go block under the file name in
// its first line, applies each diff to shop.go, runs each shell block, and checks that `go test` fails with each text block.
// At the end, the tests must pass.
func TestTestingPage(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "compiles the programs of the docs")
	server := mongotest.ReplicaSet(t)
	module := t.TempDir()
	write := func(name, code string) {
		require.NoError(t, os.WriteFile(filepath.Join(module, name), []byte(code), 0o600))
	}
	init, tidy := goModCommands(t)[:2], goModCommands(t)[2]
	for _, line := range init {
		goCommand(t, module, server, strings.Fields(line)...)
	}
	shop, failures := "", 0
	for _, m := range block.FindAllStringSubmatch(read(t, "docs/testing.md")+read(t, "docs/store/testing.md"), -1) {
		switch language, text := m[1], m[2]; language {
		case "go":
			name := fileNameComment.FindStringSubmatch(text)
			require.NotNil(t, name, "Go block does not start with a file name comment: %s", text)
			write(name[1], text)
			if name[1] == "shop.go" {
				shop = text
			}
		case "diff":
			before, after := diffLines(text, '-'), diffLines(text, '+')
			require.Equal(t, 1, strings.Count(shop, before), before)
			shop = strings.Replace(shop, before, after, 1)
			write("shop.go", shop)
		case "sh":
			goCommand(t, module, server, strings.Fields(tidy)...)
			goCommand(t, module, server, strings.Fields(strings.TrimPrefix(text, "go "))...)
		case "text":
			failures++
			goCommand(t, module, server, strings.Fields(tidy)...)
			output := runFailingTests(t, module, server)
			for line := range strings.Lines(text) {
				require.Contains(t, output, strings.TrimSpace(line))
			}
		}
	}
	require.Equal(t, 2, failures)
	goCommand(t, module, server, "test", ".")
	requireOnlyTheDriver(t, module)
}

// diffLines returns the lines of a diff that start with sign, without the sign.
func diffLines(diff string, sign byte) string {
	var lines strings.Builder
	for line := range strings.Lines(diff) {
		if line[0] == sign {
			lines.WriteString(line[1:])
		}
	}
	return lines.String()
}

// runFailingTests runs go test, requires it to fail, and returns its output.
func runFailingTests(t *testing.T, module string, server *mongotest.Server) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "go", "test", "-vet=off", ".") // the last go test vets
	cmd.Dir = module
	cmd.Env = goEnv(server)
	out, err := cmd.CombinedOutput()
	require.Error(t, err, "%s", out)
	return string(out)
}
