package overload

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
)

const ms, sec = time.Millisecond, time.Second

func doneJob(scheduled, done time.Duration) job {
	return job{scheduled: scheduled, called: scheduled, failed: never, done: done}
}

func failedJob(scheduled, failed, done time.Duration) job {
	return job{scheduled: scheduled, called: scheduled, failed: failed, done: done}
}

// jobsWithLatencies returns ten jobs for each second, all with that second's latency.
func jobsWithLatencies(latencies ...time.Duration) (jobs []job) {
	for i := range 10 * len(latencies) {
		scheduled := time.Duration(i) * 100 * ms
		jobs = append(jobs, doneJob(scheduled, scheduled+latencies[i/10]))
	}
	return jobs
}

func TestRatesCountEventsInThePeriod(t *testing.T) {
	late := doneJob(2*sec, never)
	late.called = 3 * sec
	jobs := []job{doneJob(0, 900*ms), doneJob(0, sec), doneJob(sec, 2*sec), doneJob(sec, 3*sec), doneJob(sec, never), late}
	assert.Equal(t, 1.0, throughputIn(jobs, period{sec, 3 * sec}))
	assert.Equal(t, 1.5, callRateIn(jobs, period{sec, 3 * sec}))
}

func TestCountRepeats(t *testing.T) {
	jobs := []job{{executions: [MaxSteps]int32{1, 1, 1}}, {executions: [MaxSteps]int32{3, 2, 0}}, {}}
	assert.Equal(t, 3, countRepeats(jobs), "a missing step must not cancel a repeated one")
}

func TestLatencyP90(t *testing.T) {
	fast := jobsWithLatencies(5 * ms)
	assert.Equal(t, never, latencyP90(nil))
	assert.Equal(t, 5*ms, latencyP90(slices.Concat(fast[:9], []job{doneJob(0, sec)})))
	assert.Equal(t, sec, latencyP90(slices.Concat(fast[:8], []job{doneJob(0, sec), doneJob(0, 2*sec)})))
	assert.Equal(t, never, latencyP90(slices.Concat(fast[:8], []job{doneJob(0, never), failedJob(0, ms, ms)})))
	assert.Equal(t, sec, latencyP90([]job{{called: 900 * ms, failed: never, done: sec}}), "latency starts at the scheduled time")
}

func TestFindBacklogEnd(t *testing.T) {
	for name, c := range map[string]struct {
		jobs []job
		want time.Duration
	}{
		"no backlog":             {[]job{doneJob(sec, 1100*ms)}, 2 * sec},
		"out of order":           {[]job{doneJob(sec, 9*sec), doneJob(1500*ms, 4*sec)}, 9 * sec},
		"outstanding":            {[]job{doneJob(sec, never), doneJob(1500*ms, 4*sec)}, never},
		"jobs of other phases":   {[]job{doneJob(0, never), doneJob(sec, 3*sec), doneJob(2*sec, never)}, 3 * sec},
		"failed":                 {[]job{failedJob(sec, 5*sec, never)}, 5 * sec},
		"failed, but was stored": {[]job{failedJob(sec, 5*sec, 7*sec)}, 7 * sec},
	} {
		assert.Equal(t, c.want, findBacklogEnd(c.jobs, period{sec, 2 * sec}), name)
	}
}

func TestFindRecovery(t *testing.T) {
	const normal, slow = 10 * ms, 21 * ms
	for name, c := range map[string]struct {
		jobs []job
		p    period
		want time.Duration
	}{
		"at once":           {jobsWithLatencies(normal, 2*normal, normal), period{0, 3 * sec}, 0},
		"from the start":    {jobsWithLatencies(slow, slow, slow, normal, normal, normal), period{sec, 6 * sec}, 2 * sec},
		"after a relapse":   {jobsWithLatencies(normal, normal, slow, normal, normal, normal), period{0, 6 * sec}, 3 * sec},
		"too few windows":   {jobsWithLatencies(slow, normal, normal), period{0, 3 * sec}, never},
		"a partial window":  {jobsWithLatencies(normal, normal, normal), period{0, 2900 * ms}, never},
		"a window, no jobs": {jobsWithLatencies(normal, normal), period{0, 3 * sec}, never},
	} {
		assert.Equal(t, c.want, findRecovery(c.jobs, c.p, sec, normal), name)
	}
}
