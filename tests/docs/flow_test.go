package docs_test

import (
	"bufio"
	"context"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// TestFlowPage follows docs/flow.md: it starts the program, kills it, and starts it again. The page's other Go code
// must compile, and its tests must pass.
func TestFlowPage(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "compiles the programs of the docs")
	server := mongotest.Standalone(t)
	text, database := pageOn(t, "docs/flow.md", server)
	prints := blocks(text, "text")
	require.Len(t, prints, 2, "what the program prints before and after the kill")
	require.Contains(t, text, "README.md#example)", "the page must link to the commands that buildProgram runs")
	module := buildProgram(t, server, append(blocks(text, "go"), read(t, "tests/docs/testdata/subscription_test.go.txt")))
	program := filepath.Join(module, "program")
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()

	first := exec.CommandContext(ctx, program)
	stdout, err := first.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, first.Start())
	line, err := bufio.NewReader(stdout).ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, prints[0], line)
	awaitWaiting(ctx, t, server, database, "order-1")
	require.NoError(t, first.Process.Kill())
	require.ErrorContains(t, first.Wait(), "killed")

	for _, want := range []string{prints[1], "result: a book is in parcel-7\n"} {
		out, err := exec.CommandContext(ctx, program, "parcel-7").Output()
		require.NoError(t, err)
		require.Equal(t, want, string(out))
	}
	goCommand(t, module, server, "test", ".") // vets too
	requireOnlyTheDriver(t, module)
}

// awaitWaiting waits as long as a reader would. An earlier kill could repeat the step that has just printed.
func awaitWaiting(ctx context.Context, t *testing.T, server *mongotest.Server, database, id string) {
	t.Helper()
	store, err := mongostore.New(mongotest.Connect(t, server.URI()), mongostore.Config{Database: database})
	require.NoError(t, err)
	e, err := flow.New(store, flow.Options{})
	require.NoError(t, err)
	for {
		d, err := e.Describe(ctx, id)
		require.NoError(t, err)
		if d.Summary.Status == "WAITING" {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
}
