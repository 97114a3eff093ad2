package runner

import (
	"math"
	"time"
)

// The horizon is how far ahead the policy prefetches: twice the claim latency, within these bounds.
const (
	minHorizon = 50 * time.Millisecond
	maxHorizon = 200 * time.Millisecond
)

// forecast estimates how many leases a worker will start before another claim could return.
type forecast struct {
	workTime     time.Duration // moving geometric mean of the time per lease, which resists outliers; 0 if unknown
	claimLatency time.Duration // moving average
}

func (f *forecast) observeWork(took time.Duration) {
	took = max(took, time.Microsecond)
	if f.workTime == 0 {
		f.workTime = took
	}
	const weight = 1.0 / 8
	f.workTime = time.Duration(math.Round(float64(f.workTime) * math.Pow(float64(took)/float64(f.workTime), weight)))
}

func (f *forecast) observeClaim(took time.Duration) { f.claimLatency += (took - f.claimLatency) / 4 }

func (f *forecast) horizon() time.Duration { return min(max(2*f.claimLatency, minHorizon), maxHorizon) }

// expectedStarts returns how many more leases a worker will start within the horizon, given how long it has
// been busy with its current lease. It returns 0 for an overdue worker.
func (f *forecast) expectedStarts(busy time.Duration) int {
	if f.workTime == 0 || busy > f.workTime+f.horizon() {
		return 0
	}
	return int((min(busy, f.workTime) + f.horizon()) / f.workTime)
}
