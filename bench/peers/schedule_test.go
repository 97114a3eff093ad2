package main

import (
	"slices"
	"testing"
	"time"
)

func TestIdealTotal(t *testing.T) {
	for _, tc := range []struct {
		name    string
		jobs    []time.Duration
		workers int
		want    time.Duration
	}{
		{"equal jobs", []time.Duration{2, 2, 2, 2, 2}, 4, 4},
		{"a long job keeps its place", []time.Duration{1, 1, 1, 9}, 2, 10},
	} {
		if got := idealTotal(tc.jobs, tc.workers); got != tc.want {
			t.Errorf("%s: got %d, want %d", tc.name, got, tc.want)
		}
	}
}

func TestScoreCountsIdleWorkersAndDuplicates(t *testing.T) {
	// The second worker only repeats job 0, while job 1 waits for the first.
	s := schedule{{0, 2, 8}, {0, 0, 6}, {1, 6, 12}}
	got, err := s.score([]time.Duration{6, 6}, 2)
	if want := (score{total: 12, ideal: 6, utilisation: 0.5, duplicates: 1}); err != nil || got != want {
		t.Fatalf("got %+v, %v, want %+v", got, err, want)
	}
}

func TestScoreFailsIfAJobDidNotRun(t *testing.T) {
	s := schedule{{0, 0, 1}, {0, 1, 2}}
	if _, err := s.score([]time.Duration{1, 1}, 1); err == nil {
		t.Fatal("a duplicate made up for a missing job")
	}
}

func TestMixedJobsAreRepeatable(t *testing.T) {
	if !slices.Equal(mixedJobs(600), mixedJobs(600)) {
		t.Fatal("two calls returned different lists")
	}
}
