package compat

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/compat/surface"
)

// intendedChanges has, by file, the facts that no longer hold, and for which the changelog has an upgrade step.
var intendedChanges = map[string][]string{
	"features-command.txt": {
		"list -json -unreached-payments: exit code 0",
		"show -flow: field .state.orphans[] string", // this suite's rerun and rewind now keep their periods, and so leave none to delete
		"monitor -json -actions -repair-actions -password-file missing: exit code 2",
	},

	// The level of each of these monitors allows more than its options did.
	"incident-monitor.txt": {
		"POST / do=pause&entry=due: 403 text/html; charset=utf-8",
		"POST / do=resume&entry=due: 403 text/html; charset=utf-8",
		"POST / do=retry&entry=stuck: 403 text/html; charset=utf-8",
		"POST / do=interrupt&entry=leased: 403 text/html; charset=utf-8",
		"POST / do=retry+deliveries&entry=stuck:e1: 403 text/html; charset=utf-8",
		"POST / do=interrupt+deliveries&entry=stuck:e1: 403 text/html; charset=utf-8",
	},
	"features-monitor.txt": {
		"POST /?queue=- do=rewind+run&entry=failed&call=step+ship: 403 text/html; charset=utf-8",
		"POST /?queue=- do=resolve+step&entry=streaming&call=step+answer: 403 text/html; charset=utf-8",
	},
	"sagas-monitor.txt": {"POST / do=terminate+run&entry=kept: 403 text/html; charset=utf-8"},

	"incident-command.txt": {
		"monitor -json -actions -hide-payloads -listen 0 -host ops -no-password -password-file missing: exit code 2",
		"purge -json -older 30d -keep-while-parent-runs: exit code 0",
		"purge -json -older 30d -keep-while-parent-runs: purge, found 0, done 0",

		// This suite's only finished execution is a child whose parent is running.
		"purge -json -older 30d: exit code 5", "purge -json -older 30d: purge, found 1, done 0",
		"purge -json -yes -older 30d: purge, found 1, done 1", "repair -json -yes -all: repair, found 4, done 1",
	},
	"sagas-command.txt": {
		"resolve -json -yes missing step${SPACE}tax: exit code 3", // a step now needs a result or an error
		"list -json -unreached-payments: exit code 0",
		"list -json -unreached-payments: rows [unreached]",
		"show -flow: field .unreached_payments[] string",

		// In this suite, only that listing had these fields.
		"list: field .definition string", "list: field .finished_at string", "list: field .id string", "list: field .labels.queue string",
		"list: field .labels.step string", "list: field .outcome string", "list: field .status = FAILED", "list: field .status string",
		"list: field .updated_at string", "list: field .version float64",
	},
}

// TestCommand checks the flags, exit codes and JSON fields of the latest release's command.
func TestCommand(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	program := b.program(t, workingTree, "cmd/mongostore")
	requireEveryFlagIsUsed(t, program)
	for _, suite := range surface.Suites {
		t.Run(suite.Database, func(t *testing.T) {
			t.Parallel()
			server := mongotest.ReplicaSet(t)
			name := filepath.Join("testdata", latestRelease, suite.Database)
			db, _ := restoreDatabase(t, server, name)
			facts, err := suite.Command(t.Context(), program, server.URI(), db)
			require.NoError(t, err)
			checkFacts(t, name+surface.CommandSuffix, facts)
		})
	}
}

// requireEveryFlagIsUsed checks that the command lines of package surface cover every flag, for recording releases.
func requireEveryFlagIsUsed(t *testing.T, program string) {
	used := map[string][]string{}
	lines := slices.Concat(
		surface.CommandLines, surface.FeatureCommandLines, surface.SagaCommandLines, surface.RecoveryCommandLines, surface.GuardCommandLines,
	)
	for _, line := range lines {
		if args := strings.Fields(line); slices.Contains(args, "-json") || slices.Contains(args, "-ids") {
			used[args[0]] = append(used[args[0]], args[1:]...)
		}
	}
	for command, args := range used {
		for _, flag := range regexp.MustCompile(`(?m)^  -[a-z-]+`).FindAllString(runInDir(t, ".", program, "help", command), -1) {
			require.Contains(t, args, strings.TrimSpace(flag), "add this flag of %s to the command lines of package surface", command)
		}
	}
}

// TestMonitor checks the routes and actions of the latest release's monitor.
func TestMonitor(t *testing.T) {
	t.Parallel()
	for _, suite := range surface.Suites {
		t.Run(suite.Database, func(t *testing.T) {
			t.Parallel()
			name := filepath.Join("testdata", latestRelease, suite.Database)
			db, _ := restoreDatabase(t, mongotest.ReplicaSet(t), name)
			facts, err := suite.Monitor(t.Context(), db)
			require.NoError(t, err)
			checkFacts(t, name+surface.MonitorSuffix, facts)
		})
	}
}

// checkFacts fails the test for each line of the golden file that is missing from facts, unless that change is intended.
func checkFacts(t *testing.T, file string, facts []string) {
	t.Helper()
	text, err := os.ReadFile(file)
	require.NoError(t, err)
	released := strings.Split(strings.TrimSpace(string(text)), "\n")
	changed := slices.DeleteFunc(slices.Clone(released), func(fact string) bool { return slices.Contains(facts, fact) })
	assert.ElementsMatch(t, intendedChanges[filepath.Base(file)], changed, "released behavior changed")
	for _, fact := range facts {
		if !slices.Contains(released, fact) {
			t.Logf("new behavior: %s", fact)
		}
	}
}
