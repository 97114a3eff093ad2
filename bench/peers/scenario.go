package main

import (
	"math/rand/v2"
	"slices"
	"time"
)

const (
	processes         = 4
	workersPerProcess = 4 // the default of RelayConfig.Workers
)

// scenario is a list of jobs whose handlers sleep. All are stored before the worker processes start.
type scenario struct {
	name, label string
	jobs        []time.Duration // handler durations, in enqueue order
}

var scenarios = []scenario{
	{name: "slow/uniform", label: "560 jobs of 200 ms", jobs: equalJobs(560, 200*time.Millisecond)},
	{name: "slow/mixed", label: "600 jobs, 95 % of 5 ms and 5 % of 5 s", jobs: mixedJobs(600)},
}

func equalJobs(n int, d time.Duration) []time.Duration { return slices.Repeat([]time.Duration{d}, n) }

// mixedJobs returns n durations of which exactly 5% are long, in the same order in every run.
func mixedJobs(n int) []time.Duration {
	jobs := slices.Concat(equalJobs(n/20, 5*time.Second), equalJobs(n-n/20, 5*time.Millisecond))
	rand.New(rand.NewPCG(1, 2)).Shuffle(n, func(i, j int) { jobs[i], jobs[j] = jobs[j], jobs[i] })
	return jobs
}

// shortened returns a small, fast version of the scenario for smoke runs.
func (s scenario) shortened() scenario {
	const (
		jobs    = 40
		speedup = 20
	)
	s.jobs = slices.Clone(s.jobs[:jobs])
	for i := range s.jobs {
		s.jobs[i] /= speedup
	}
	s.label = s.name + ", shortened"
	return s
}
