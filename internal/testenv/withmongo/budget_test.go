//go:build unix

package main

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const workloadEnv = "WITHMONGO_TEST_WORKLOAD"

func writeBudget(t *testing.T, text string) (file string) {
	t.Helper()
	file = filepath.Join(t.TempDir(), "budget")
	require.NoError(t, os.WriteFile(file, []byte(text), 0o600))
	return file
}

// The test runs itself under withmongo. There it inserts 1,100 documents into 110 new collections, and starts a server.
// The shared server may add a few tables of its own.
func TestBudgetCountsWhatTheCommandUses(t *testing.T) {
	t.Parallel()
	if os.Getenv(workloadEnv) != "" {
		db := mongotest.Connect(t, os.Getenv(mongod.EnvURI)).Database("shop")
		for i := range 1100 {
			_, err := db.Collection(strconv.Itoa(i/10)).InsertOne(t.Context(), bson.D{})
			require.NoError(t, err)
		}
		mongotest.Start(t, mongotest.Options{})
		return
	}
	mongotest.RequireMongod(t)
	for budget, want := range map[string]struct {
		code int
		says string
	}{
		"commands 1100\ntables 220\nservers 1\n": {0, `used 11\d\d commands, 22\d tables and 1 private servers`},
		"commands 1000\ntables 200\nservers 0\n": {1, `11\d\d commands instead of 1000, 22\d tables instead of 200, 1 servers instead of 0`},
	} {
		cmd, _ := withmongoCommand(t, "-only", "standalone", "-memory", "-budget", writeBudget(t, budget),
			"env", runMainEnv+"=", workloadEnv+"=1", os.Args[0], "-test.run", "^"+t.Name()+"$")
		out, _ := cmd.CombinedOutput()
		require.Equal(t, want.code, cmd.ProcessState.ExitCode(), "%s", out)
		require.Regexp(t, want.says, string(out))
	}
}

func TestBudgetToleratesFivePercent(t *testing.T) {
	t.Parallel()
	for _, resource := range resources {
		require.NoError(t, checkBudget(counts{resource: 1050}, counts{resource: 1000}, "budget"))
		require.ErrorContains(t, checkBudget(counts{resource: 1051}, counts{resource: 1000}, "budget"), resource)
		require.NoError(t, checkBudget(counts{resource: 1051}, counts{}, "budget"))
	}
}

func TestMalformedBudgetIsRejected(t *testing.T) {
	t.Parallel()
	for _, text := range []string{"indexes 5", "commands", "commands 1,000"} {
		_, err := readBudget(writeBudget(t, text))
		require.ErrorContains(t, err, text)
	}
}

func TestCommittedBudgetLimitsEveryResource(t *testing.T) {
	t.Parallel()
	budget, err := readBudget("../../../tests/budget")
	require.NoError(t, err)
	require.ElementsMatch(t, resources, slices.Collect(maps.Keys(budget)))
}
