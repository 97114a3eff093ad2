// Package scripts_test checks that the scripts behind make test detect and report failures.
package scripts_test

import (
	"go/build"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// runSample runs scripts/test on the package in testdata.
func runSample(t *testing.T, allowedSkips string, args ...string) (output string, passed bool) {
	t.Helper()
	mongotest.SkipIfShort(t, "compiles other tests")
	skips, name := filepath.Join(t.TempDir(), "skips"), "sample-"+filepath.Base(t.Name())
	require.NoError(t, os.WriteFile(skips, []byte(allowedSkips), 0o600))
	cmd := exec.CommandContext(t.Context(), "../../scripts/test", append([]string{name, "./testdata"}, args...)...)
	cmd.Env = append(os.Environ(), "SKIPS="+skips)
	out, err := cmd.CombinedOutput()
	require.NoError(t, os.Remove("../../.bin/"+name+".json"), "%s", out)
	return string(out), err == nil
}

func TestScriptExitStatusAndOutput(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		run, allowed, prints string
		passes               bool
	}{
		"Failure":       {"Pass|Fail", "", "wrong total", false},
		"Panic":         {"Pass|Panic", "", "TestPanic.func1", false},
		"NoTest":        {"Nothing", "", "no test ran", false},
		"AllowedSkip":   {"Pass|Skip", "TestSkip # a comment", "skipped: TestSkip: no browser\n", true},
		"ForbiddenSkip": {"Pass|Skip", "", "does not allow", false},
		"ShortSkip":     {"Pass|Short", "", "1 skipped", true},
		"DeferredSkip":  {"Pass|Elections", "", "1 skipped", true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			output, passed := runSample(t, c.allowed, "-run", c.run)
			require.Contains(t, output, c.prints)
			require.Equal(t, c.passes, passed, output)
		})
	}
}

func TestDataRacePrintsStack(t *testing.T) {
	t.Parallel()
	if !build.Default.CgoEnabled {
		t.Skip("the race detector needs cgo")
	}
	output, passed := runSample(t, "", "-race", "-run", "RaceInAChild")
	require.False(t, passed, output)
	require.Regexp(t, `(?s)DATA RACE.*sample_test.go:\d+`, output)
}

func TestCoverageIsCheckedForEachPackage(t *testing.T) {
	t.Parallel()
	first, second := filepath.Join(t.TempDir(), "first.out"), filepath.Join(t.TempDir(), "second.out")
	const blocks = "mode: set\nm/a.go:1.1,2.1 96 1\nm/a.go:1.1,2.1 96 0\nm/b/b.go:1.1,2.1 3 1\nm/b/b.go:3.1,4.1 1 0\n"
	require.NoError(t, os.WriteFile(first, []byte(blocks), 0o600))
	require.NoError(t, os.WriteFile(second, []byte("mode: set\nm/b/b.go:1.1,2.1 3 0\nm/b/b.go:3.1,4.1 1 1\n"), 0o600))
	require.NoError(t, exec.Command("../../scripts/check-coverage", "75", first).Run())
	require.Error(t, exec.Command("../../scripts/check-coverage", "76", first).Run())
	require.NoError(t, exec.Command("../../scripts/check-coverage", "100", first, second).Run(), "the profiles add up")
}
