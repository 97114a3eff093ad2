package main

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/bench/internal/harness"
)

func TestVariantsAlternateAndWarmUpIsDiscarded(t *testing.T) {
	var order []string
	named := func(name string) variant {
		return func(_ context.Context, got samples) error {
			order = append(order, name)
			got.add(name, float64(len(order)))
			return nil
		}
	}
	got, err := (&testbed{}).alternate(t.Context(), 2, named("a"), named("b"))
	require.NoError(t, err)
	require.Equal(t, "abbaab", strings.Join(order, ""))
	require.Equal(t, samples{"a": {4, 5}, "b": {3, 6}}, got)
}

func TestRatioBeforeUsesBaselineOfSameRevision(t *testing.T) {
	got := samples{"a": {2, 9, 4}, "b": {1, 3, 1}, "raw": {1, 1, 1}, "base a": {5, 5, 5}, "base b": {10, 10, 10}}
	for baseline, want := range map[string][2]float64{"b": {3, 0.5}, "raw": {4, 5}, "": {0, 0}} {
		res := row{measured: "a", baseline: baseline}.result(got, environment{})
		require.Equal(t, want, [2]float64{res.Ratio, res.RatioBefore}, baseline)
	}
}

func TestOnlyAHigherRatioMissesATarget(t *testing.T) {
	require.True(t, row{maxRatio: 1.5}.missesTarget(1.6))
	require.False(t, row{maxRatio: 1.5}.missesTarget(1.5))
	require.False(t, row{}.missesTarget(2))
}

func TestMergeResultsKeepsOtherRows(t *testing.T) {
	path := filepath.Join(t.TempDir(), resultsFile)
	require.NoError(t, mergeResults(path, []result{{Name: "a", Ratio: 1}, {Name: "b", Ratio: 2}}))
	require.NoError(t, mergeResults(path, []result{{Name: "a", Ratio: 3}}))
	var got []result
	require.NoError(t, harness.ReadJSON(path, &got))
	require.Equal(t, []result{{Name: "a", Ratio: 3}, {Name: "b", Ratio: 2}}, got)

	require.NoError(t, os.WriteFile(path, []byte("{"), 0o600))
	require.Error(t, mergeResults(path, got), "a file that cannot be parsed must not be overwritten")
}

// mergeResults never removes a row, so the pages would keep the last figures of a row that was renamed.
func TestEveryCommittedResultHasARow(t *testing.T) {
	t.Parallel()
	var names []string
	for _, b := range allBenchmarks() {
		for _, r := range b.rows {
			names = append(names, r.name)
		}
	}
	var committed []result
	require.NoError(t, harness.ReadJSON(resultsFile, &committed))
	for _, r := range committed {
		require.Contains(t, names, r.Name)
	}
}
