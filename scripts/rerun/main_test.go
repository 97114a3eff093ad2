package main

import (
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// goTest returns a command that writes the events of go test to file. It takes further arguments.
func goTest(file string) []string {
	return []string{"sh", "-c", `MONGOSTORE_TEST_DEFER_ELECTIONS=1 go test -json -vet off "$@" >"$0"`, file}
}

// rerunSample runs some tests in testdata with -short, and returns the tests that rerun then starts.
func rerunSample(t *testing.T, prefix, pattern string) (started []string, err error) {
	t.Helper()
	earlier, later := filepath.Join(t.TempDir(), "earlier.json"), filepath.Join(t.TempDir(), "later.json")
	command := append(goTest(earlier), "-short", "-run", pattern, "./testdata")
	out, err := exec.CommandContext(t.Context(), command[0], command[1:]...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	err = rerun(prefix, earlier, later, goTest(later))
	tests, _ := readTests(later, func(e event) bool { return e.Action == "run" })
	for test := range tests {
		started = append(started, test.Test)
	}
	return started, err
}

func TestRunsExactlyTheSelectedTests(t *testing.T) {
	const pattern = "Quick|Skipped|Scaled|Three|Table"
	for prefix, want := range map[string][]string{
		"-short:": {"TestSkipped", "TestScaled", "TestTable", "TestTable/a_(b|c)_[d/e"},
		"unused:": nil,
	} {
		started, err := rerunSample(t, prefix, pattern)
		require.NoError(t, err, prefix)
		require.ElementsMatch(t, want, started, prefix)
	}
}

func TestFailsIfASelectedTestDoesNotRun(t *testing.T) {
	_, err := rerunSample(t, "-short:", "Renamed")
	require.ErrorContains(t, err, "TestRenamed/short_true")
}

func TestFailsIfASelectedTestIsLeftOutAgain(t *testing.T) {
	started, err := rerunSample(t, "elections:", "Quick|Skipped|Three") // both runs defer elections
	require.Equal(t, []string{"TestThreeMembers"}, started)
	require.ErrorContains(t, err, "TestThreeMembers")
}
