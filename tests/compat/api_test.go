package compat

import (
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/tests/compat/release"
)

// intendedBreaks are the incompatible changes, as apidiff prints them, for which the changelog has an upgrade step.
var intendedBreaks = []string{
	"- Config.StrictJSON: removed",
	"- PurgeOptions.KeepWhileParentRuns: removed",
	"- ./flow.Options.Strict: removed",
	"- ./flow.(*Context).GuardSignals: removed",
	"- ./flow.Description.UnreachedPayments: removed",
	"- ./monitor.Options.Actions: removed",
	"- ./monitor.Options.BulkActions: removed",
	"- ./monitor.Options.ControlActions: removed",
	"- ./monitor.Options.PermanentActions: removed",
	"- ./monitor.Options.RepairActions: removed",
	"- ./outbox.Config.StrictAppend: removed",
	"- Config.ProcessedMax: removed",
	"- ./flow.(*Action[In, Out]).Do: changed from func(*Context, string, In) (Out, error) " +
		"to func(*Context, string, In, ...StepOptions) (Out, error)",
}

// TestAPI fails if apidiff finds any other incompatible change in a public package since the latest release.
func TestAPI(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	source := b.source(t, latestRelease)
	apidiff := runInDir(t, filepath.Join(moduleRoot, "scripts", "tools"), "go", "tool", "-n", "apidiff")
	var breaks []string
	for _, module := range []string{".", "otelmongostore"} {
		released := exportAPI(t, apidiff, source, module)
		current := exportAPI(t, apidiff, moduleRoot, module)
		for change := range strings.Lines(runInDir(t, moduleRoot, apidiff, "-m", "-incompatible", released, current)) {
			breaks = append(breaks, strings.TrimSpace(change))
		}
	}
	require.ElementsMatch(t, intendedBreaks, breaks)
}

// exportAPI writes the API of the module in a directory under root to a file, and returns the file's path.
func exportAPI(t *testing.T, apidiff, root, dir string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "api")
	module := path.Join("github.com/execstore/mongostore", dir)
	require.NoError(t, release.ExportAPI(t.Context(), apidiff, filepath.Join(root, dir), module, file))
	return file
}

// runInDir runs a command in dir and returns its standard output. It fails the test if the command fails.
func runInDir(t *testing.T, dir, name string, args ...string) string {
	t.Helper()
	var stderr strings.Builder
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir, cmd.Stderr = dir, &stderr
	cmd.Env = append(cmd.Environ(), "GOWORK=off")
	out, err := cmd.Output()
	require.NoError(t, err, "%s %q: %s", name, args, &stderr)
	return strings.TrimSpace(string(out))
}
