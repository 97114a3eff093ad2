package overload

import (
	"cmp"
	"slices"
	"time"
)

// Latency is back to normal at the start of normalWindows consecutive windows whose 90th percentile is at most
// normalFactor times the normal one. A single window could be normal by chance.
const (
	normalWindows = 3
	normalFactor  = 2
)

// period includes its start and excludes its end.
type period struct{ start, end time.Duration }

func (p period) contains(t time.Duration) bool { return p.start <= t && t < p.end }

// scheduledIn returns the jobs that were scheduled in p. No later job may precede an earlier one across p's limits.
func scheduledIn(jobs []job, p period) []job {
	index := func(t time.Duration) int {
		i, _ := slices.BinarySearchFunc(jobs, t, func(j job, t time.Duration) int { return cmp.Compare(j.scheduled, t) })
		return i
	}
	return jobs[index(p.start):index(p.end)]
}

func countJobs(jobs []job, matches func(job) bool) (n int) {
	for _, j := range jobs {
		if matches(j) {
			n++
		}
	}
	return n
}

// throughputIn returns the jobs done per second in p, whenever they were scheduled.
func throughputIn(jobs []job, p period) float64 {
	return float64(countJobs(jobs, func(j job) bool { return p.contains(j.done) })) / (p.end - p.start).Seconds()
}

// callRateIn returns the calls started per second in p. It is below the schedule's rate if the process lacks CPU.
func callRateIn(jobs []job, p period) float64 {
	return float64(countJobs(jobs, func(j job) bool { return p.contains(j.called) })) / (p.end - p.start).Seconds()
}

func hasFailed(j job) bool { return j.failed != never }

// isOutstanding reports whether the job's caller still expects it to be done.
func isOutstanding(j job) bool { return j.done == never && !hasFailed(j) }

// countRepeats returns the number of executions beyond the first of each step.
func countRepeats(jobs []job) (n int) {
	for _, j := range jobs {
		for _, executions := range j.executions {
			n += max(int(executions)-1, 0)
		}
	}
	return n
}

// latencyP90 returns the 90th percentile of the time from schedule to done, or never if there are no jobs. A job
// that failed or is not done counts as infinitely slow, so that shedding load cannot pass for recovery.
func latencyP90(jobs []job) time.Duration {
	if len(jobs) == 0 {
		return never
	}
	latencies := make([]time.Duration, len(jobs))
	for i, j := range jobs {
		latencies[i] = never
		if j.done != never && !hasFailed(j) {
			latencies[i] = j.done - j.scheduled
		}
	}
	slices.Sort(latencies)
	return latencies[(len(latencies)*9+9)/10-1]
}

// findBacklogEnd returns when the last job of the overload was done, or never if one is outstanding. A failed call
// may have stored its job, so its error ends the job only if the job was never done.
func findBacklogEnd(jobs []job, overload period) time.Duration {
	end := overload.end
	for _, j := range scheduledIn(jobs, overload) {
		switch {
		case isOutstanding(j):
			return never
		case j.done != never:
			end = max(end, j.done)
		default:
			end = max(end, j.failed)
		}
	}
	return end
}

// findRecovery returns the time from the start of p until latency is back to normal, or never. It uses only whole
// windows of p.
func findRecovery(jobs []job, p period, window, normalP90 time.Duration) time.Duration {
	consecutive := 0
	for start := p.start; start <= p.end-window; start += window {
		if latencyP90(scheduledIn(jobs, period{start, start + window})) > normalFactor*normalP90 {
			consecutive = 0
			continue
		}
		consecutive++
		if consecutive == normalWindows {
			return start - (normalWindows-1)*window - p.start
		}
	}
	return never
}
