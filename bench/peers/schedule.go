package main

import (
	"fmt"
	"slices"
	"time"
)

// handlerSpan is one run of a handler, with times relative to the start signal.
type handlerSpan struct {
	job        int
	start, end time.Duration
}

// schedule records how the worker processes ran one backlog.
type schedule []handlerSpan

// score compares a schedule with the ideal schedule.
type score struct {
	total, ideal time.Duration
	utilisation  float64 // from 0 to 1
	duplicates   int
}

// score returns an error unless every job has run. Only the first run of a job counts as useful work.
func (s schedule) score(jobs []time.Duration, workers int) (score, error) {
	first := firstRuns(s)
	if len(first) != len(jobs) {
		return score{}, fmt.Errorf("%d of %d jobs ran", len(first), len(jobs))
	}
	got := score{
		ideal:       idealTotal(jobs, workers),
		utilisation: utilisation(first, workers),
		duplicates:  len(s) - len(first),
	}
	for _, run := range first {
		got.total = max(got.total, run.end)
	}
	return got, nil
}

func firstRuns(spans []handlerSpan) map[int]handlerSpan {
	first := map[int]handlerSpan{}
	for _, run := range spans {
		if other, seen := first[run.job]; !seen || run.start < other.start {
			first[run.job] = run
		}
	}
	return first
}

// utilisation is busy worker time divided by available worker time, until the last job starts.
// After that no work is due, so an idle worker is no loss.
func utilisation(runs map[int]handlerSpan, workers int) float64 {
	var lastStart, busy time.Duration
	for _, run := range runs {
		lastStart = max(lastStart, run.start)
	}
	for _, run := range runs {
		busy += min(run.end, lastStart) - run.start
	}
	return float64(busy) / float64(lastStart) / float64(workers)
}

// idealTotal simulates a FIFO list schedule without overhead: each job in turn goes to the
// worker that is free first.
func idealTotal(jobs []time.Duration, workers int) time.Duration {
	freeAt := make([]time.Duration, workers)
	for _, job := range jobs {
		freeAt[slices.Index(freeAt, slices.Min(freeAt))] += job
	}
	return slices.Max(freeAt)
}
