package docs_test

import (
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestNewcomer builds each page's program in an empty module with the README's commands, and compares its
// output with the page. The page's other Go code must compile, and its tests must pass. Only the server
// address and the database name are replaced.
func TestNewcomer(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "compiles the programs of the docs")
	for page, serverFor := range map[string]func(testing.TB) *mongotest.Server{
		"docs/store.md": mongotest.Standalone, "docs/outbox.md": mongotest.ReplicaSet,
	} {
		t.Run(page, func(t *testing.T) {
			t.Parallel()
			server := serverFor(t)
			text, _ := pageOn(t, page, server)
			programs, prints := blocks(text, "go"), blocks(text, "text")
			require.NotEmpty(t, programs)
			require.Len(t, prints, 1, "what the program prints")
			checkProgram(t, server, programs, prints[0])
		})
	}
}

// TestNewcomerOfTheREADME does the same for each of the README's two programs, and tests the refunds of the first.
func TestNewcomerOfTheREADME(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "compiles the programs of the docs")
	server := mongotest.Standalone(t)
	text, _ := pageOn(t, "README.md", server)
	programs := blocks(text, "go")
	prints := blocks(text, "text")
	require.Len(t, programs, 2)
	require.Len(t, prints, 2, "what each program prints")
	checkProgram(t, server, []string{programs[0], read(t, "tests/docs/testdata/readme_test.go.txt")}, prints[0])
	checkProgram(t, server, programs[1:], prints[1])
}

// checkProgram builds and runs a program, and then runs the tests among its sources.
func checkProgram(t *testing.T, server *mongotest.Server, sources []string, wantOutput string) {
	t.Helper()
	module := buildProgram(t, server, sources)
	require.Equal(t, wantOutput, output(t, filepath.Join(module, "program"), strings.Join(sources, ""), wantOutput))
	goCommand(t, module, server, "test", ".") // vets too
	requireOnlyTheDriver(t, module)
}

// pageOn returns the text of a page, with the server's address and the name of a new database in its programs.
func pageOn(t *testing.T, page string, server *mongotest.Server) (text, database string) {
	t.Helper()
	_, database = server.Database(t)
	quoted := `"` + database + `"`
	replacer := strings.NewReplacer(`"shop"`, quoted, `"store_example"`, quoted, "mongodb://localhost:27017", server.URI())
	return replacer.Replace(read(t, page)), database
}

// buildProgram saves Go blocks in a new module, and builds them as the file "program" there.
func buildProgram(t *testing.T, server *mongotest.Server, sources []string) (module string) {
	t.Helper()
	module = t.TempDir()
	for i, code := range sources {
		require.NoError(t, os.WriteFile(filepath.Join(module, fileName(i, code)), []byte(wholeFile(code)), 0o600))
	}
	for _, line := range goModCommands(t) {
		goCommand(t, module, server, strings.Fields(line)...)
	}
	goCommand(t, module, server, "build", "-ldflags=-s -w", "-o", "program", ".") // debug information takes long to link
	return module
}

// requireOnlyTheDriver checks that a user's go.mod requires only mongostore, the driver and the
// driver's own requirements.
func requireOnlyTheDriver(t *testing.T, module string) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(module, "go.mod"))
	require.NoError(t, err)
	required := regexp.MustCompile(`(\S+) v\d`).FindAllStringSubmatch(string(text), -1)
	require.NotEmpty(t, required)
	graph, err := exec.CommandContext(t.Context(), "go", "-C", module, "mod", "graph").Output()
	require.NoError(t, err)
	allowed := []string{libraryPath, driverPath}
	for _, m := range regexp.MustCompile(`(?m)^`+driverPath+`@\S+ (\S+)@`).FindAllStringSubmatch(string(graph), -1) {
		allowed = append(allowed, m[1])
	}
	for _, m := range required {
		require.Contains(t, allowed, m[1])
	}
}

var block = regexp.MustCompile("(?ms)^```(\\w+)\n(.*?)^```$")

// blocks returns a page's code blocks in one language.
func blocks(text, language string) []string {
	var found []string
	for _, m := range block.FindAllStringSubmatch(text, -1) {
		if m[1] == language {
			found = append(found, m[2])
		}
	}
	return found
}

func fileName(i int, code string) string {
	if strings.Contains(code, "\nfunc Test") || strings.HasPrefix(code, "func Test") {
		return fmt.Sprintf("page%d_test.go", i)
	}
	return fmt.Sprintf("page%d.go", i)
}

// goModCommands returns the README's go mod commands, with the path of this clone.
func goModCommands(t *testing.T) []string {
	t.Helper()
	clone, err := filepath.Abs(root)
	require.NoError(t, err)
	var commands []string
	for _, block := range blocks(read(t, "README.md"), "sh") {
		for line := range strings.Lines(block) {
			if command, is := strings.CutPrefix(line, "go mod "); is {
				command, _, _ = strings.Cut(command, "#")
				commands = append(commands, "mod "+strings.Replace(command, "../mongostore", clone, 1))
			}
		}
	}
	require.Len(t, commands, 3)
	return commands
}

// goCommandMu lets one go command fill the build cache for the others. Concurrent ones would each compile the driver.
var goCommandMu sync.Mutex

func goCommand(t *testing.T, dir string, server *mongotest.Server, args ...string) {
	t.Helper()
	goCommandMu.Lock()
	defer goCommandMu.Unlock()
	cmd := exec.CommandContext(t.Context(), "go", args...)
	cmd.Dir = dir
	cmd.Env = goEnv(server)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "go %q: %s", args, out)
}

// goEnv returns the environment of a go command in a reader's module. GOGC makes the compiler and the linker faster.
func goEnv(server *mongotest.Server) []string {
	flags := os.Getenv("GOFLAGS") + " -mod=mod" // with other compiler flags, make test/driver would compile the library again
	return append(os.Environ(), "GOWORK=off", "GOFLAGS="+flags, "GOGC=400", mongod.EnvURI+"="+server.URI())
}

// output runs a program and returns what it prints. A program that runs until SIGTERM gets the signal
// once it has printed len(want) bytes, and must then exit cleanly.
func output(t *testing.T, program, source, want string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, program)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	got := make([]byte, len(want))
	n, _ := io.ReadFull(stdout, got) // the caller reports short output
	if strings.Contains(source, "syscall.SIGTERM") {
		require.NoError(t, cmd.Process.Signal(syscall.SIGTERM))
	}
	rest, err := io.ReadAll(stdout)
	require.NoError(t, err)
	require.NoError(t, cmd.Wait(), "%s", &stderr)
	return string(slices.Concat(got[:n], rest))
}
