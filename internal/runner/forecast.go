package runner

import (
	"math"
	"time"
)

// The prefetch window is how far ahead the runner claims work: twice the claim latency, within these bounds.
const (
	minPrefetchWindow = 50 * time.Millisecond
	maxPrefetchWindow = 200 * time.Millisecond
)

// throughputForecast estimates how many leases a worker will start before another claim could return.
type throughputForecast struct {
	meanTimePerLease time.Duration // moving geometric mean, which resists outliers; 0 if unknown
	claimLatency     time.Duration // moving average
}

func (f *throughputForecast) recordWorkDuration(took time.Duration) {
	took = max(took, time.Microsecond)
	if f.meanTimePerLease == 0 {
		f.meanTimePerLease = took
	}
	const weight = 1.0 / 8
	f.meanTimePerLease = time.Duration(math.Round(float64(f.meanTimePerLease) * math.Pow(float64(took)/float64(f.meanTimePerLease), weight)))
}

func (f *throughputForecast) recordClaimLatency(took time.Duration) {
	f.claimLatency += (took - f.claimLatency) / 4
}

func (f *throughputForecast) prefetchWindow() time.Duration {
	return min(max(2*f.claimLatency, minPrefetchWindow), maxPrefetchWindow)
}

// expectedLeaseStarts returns how many more leases a worker will start within the prefetch window. It returns
// 0 if the worker's current lease has already taken longer than the mean plus that window.
func (f *throughputForecast) expectedLeaseStarts(busyFor time.Duration) int {
	if f.meanTimePerLease == 0 || busyFor > f.meanTimePerLease+f.prefetchWindow() {
		return 0
	}
	return int((min(busyFor, f.meanTimePerLease) + f.prefetchWindow()) / f.meanTimePerLease)
}
