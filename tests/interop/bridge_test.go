package interop

import (
	"bytes"
	"context"
	"encoding/json"
	"os/exec"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// contractNames lists harel's store contract tests, as named in contracts.py.
var contractNames = []string{
	"protocol", "listing", "outbox", "purge", "ids_with_prefix",
	"async protocol", "async listing", "async outbox", "async purge",
}

// TestBridge runs harel's contract tests and engine on mongostore, through the bridge command.
func TestBridge(t *testing.T) {
	python := requirePython(t)
	bridge := filepath.Join(t.TempDir(), "bridge")
	build := append([]string{"build", "-o", bridge}, append(raceFlag, "./bridge")...)
	out, err := exec.Command("go", build...).CombinedOutput()
	require.NoError(t, err, string(out))

	for layout, prefix := range prefixes {
		t.Run("contracts "+layout, func(t *testing.T) {
			t.Parallel()
			server := mongotest.Standalone(t)
			_, database := server.Database(t)
			requireContracts(t, runPython(t, python, "contracts.py", bridge, "-uri", server.URI(), "-database", database, "-prefix", prefix))
		})
	}
	t.Run("engine", func(t *testing.T) {
		t.Parallel()
		server := mongotest.Standalone(t)
		_, theirs := server.Database(t)
		_, ours := server.Database(t)
		requireParity(t, runPython(t, python, "parity.py", server.URI(), theirs, bridge, "-uri", server.URI(), "-database", ours))
	})
}

func requireContracts(t *testing.T, out []byte) {
	var failures map[string]*string
	require.NoError(t, json.Unmarshal(out, &failures), string(out))
	require.Len(t, failures, len(contractNames))
	for _, name := range contractNames {
		t.Run(name, func(t *testing.T) {
			failure, ran := failures[name]
			require.True(t, ran, "contract did not run")
			if failure != nil {
				t.Error(*failure)
			}
		})
	}
}

// requireParity checks the summary that parity.py prints after finding that harel's engine leaves identical
// data in harel's store and in mongostore.
func requireParity(t *testing.T, out []byte) {
	var ended struct {
		Executions int
		Expired    []string
	}
	require.NoError(t, json.Unmarshal(out, &ended))
	require.Equal(t, len(writtenStates)+len([]string{"fork-held:Both.A:0", "fork-held:Both.B:0", "caller-held:Run:0"}), ended.Executions)
	require.Equal(t, []string{"session-armed", "session-expired"}, ended.Expired, "ttl timers must fire through the bridge")
}

// runPython runs a Python program and returns its standard output.
func runPython(t *testing.T, python, program string, arguments ...string) []byte {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), pythonTimeout)
	defer cancel()
	cmd := pythonCommand(ctx, python, program, arguments...)
	cmd.WaitDelay = time.Second // the program's bridge child keeps the pipes open until it exits
	var stdout, stderr bytes.Buffer
	cmd.Stdout, cmd.Stderr = &stdout, &stderr
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s: %v\n%s", program, err, stderr.String())
	}
	return stdout.Bytes()
}
