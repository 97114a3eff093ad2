package ordermodel

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestMain(m *testing.M) { mongotest.Main(m) }

// scope bounds a search; see the macros of order.pml. No machine could search without any bound, so each scope frees another part.
type scope struct {
	isRouter                   bool
	claimers, maxFlags, maxLag int
}

const (
	allFlags      = 8
	allDeliveries = 4
)

func TestRulesKeepTheOrder(t *testing.T) {
	t.Parallel()
	for name, s := range map[string]scope{
		"Router/Operators":                 {isRouter: true, claimers: 2, maxFlags: allFlags},
		"Router/Failovers":                 {isRouter: true, claimers: 2, maxLag: allDeliveries},
		"Router/OperatorsAndFailovers":     {isRouter: true, claimers: 2, maxFlags: 1, maxLag: 2},
		"Router/ThreeClaimers":             {isRouter: true, claimers: 3, maxFlags: 2},
		"ReplicaSet/OperatorsAndFailovers": {claimers: 2, maxFlags: 2, maxLag: 1},
		"ReplicaSet/ThreeClaimers":         {claimers: 3, maxFlags: 1, maxLag: 1},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			states, counterexample := search(t, s)
			require.Empty(t, counterexample)
			t.Logf("no violation in %s states", states)
		})
	}
}

func TestEachRuleIsNeeded(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		rule string
		scope
		cause string // a step that the counterexample must have
	}{
		"Snapshot":           {"SNAPSHOT", scope{false, 2, 0, 0}, " wait\n"},
		"LaterLeases":        {"LATER_LEASES", scope{false, 2, 2, 0}, "is requeued"},
		"MajorityReads":      {"MAJORITY_READS", scope{true, 2, 0, 1}, "the secondaries stop replicating"},
		"DurableSnapshot":    {"MAJORITY_READS", scope{false, 2, 0, 1}, "the secondaries stop replicating"},
		"LateCommits":        {"AWAITING_LATE_COMMITS", scope{true, 2, 0, 0}, "on other shards only"},
		"OutOfTurn":          {"OUT_OF_TURN", scope{true, 2, 1, 0}, "Bury finishes"},
		"WaitingFirst":       {"WAITING_FIRST", scope{true, 2, 1, 0}, "is requeued"},
		"RequeuedNeverWaits": {"REQUEUED_FILTER", scope{true, 2, 1, 0}, " wait\n"},
		"ClusterTime":        {"CLUSTER_TIME", scope{true, 2, 0, 2}, "the secondaries stop replicating"},
		"LocalRead":          {"LOCAL_READ", scope{true, 2, 1, 1}, "from a stale commit point"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			_, counterexample := search(t, c.scope, "-DWITHOUT_"+c.rule)
			require.Contains(t, counterexample, c.cause)
			require.Contains(t, counterexample, "VIOLATION")
			t.Logf("counterexample:\n%s", counterexample)
		})
	}
}

var storedStates = regexp.MustCompile(`(\S+) states, stored`)

// search visits the model's states breadth first. It returns their number, and the steps to the first violation, if there is one.
func search(t *testing.T, s scope, macros ...string) (states, counterexample string) {
	mongotest.SkipIfShort(t, "belongs to make test/order")
	if _, err := exec.LookPath("spin"); err != nil {
		t.Skip("spin is not on PATH")
	}
	macros = append(macros, fmt.Sprint("-DCLAIMERS=", s.claimers), fmt.Sprint("-DMAX_FLAGS=", s.maxFlags), fmt.Sprint("-DMAX_LAG=", s.maxLag))
	if s.isRouter {
		macros = append(macros, "-DROUTER")
	}
	dir := t.TempDir()
	model, err := os.ReadFile("order.pml")
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "order.pml"), model, 0o600))

	run(t, dir, "spin", append(macros, "-a", "order.pml")...)
	run(t, dir, "cc", "-O2", "-w", "-DSAFETY", "-DBFS", "-DNOREDUCE", "-DMEMLIM=8000", "-o", "pan", "pan.c")
	report := run(t, dir, "./pan", "-n", "-w26")

	if strings.Contains(report, "assertion violated") {
		counterexample, _, _ = strings.Cut(run(t, dir, "spin", append(macros, "-T", "-t", "order.pml")...), "spin:")
		require.NotEmpty(t, counterexample, report)
		return "", counterexample
	}
	require.Contains(t, report, "errors: 0")
	require.NotRegexp(t, "not completed|too small", report)
	return storedStates.FindStringSubmatch(report)[1], ""
}

func run(t *testing.T, dir, program string, args ...string) string {
	cmd := exec.CommandContext(t.Context(), program, args...)
	cmd.Dir = dir
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	return string(out)
}
