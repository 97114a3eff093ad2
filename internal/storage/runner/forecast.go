package runner

import (
	"math"
	"time"
)

// The runner claims work in advance, so that workers need not wait for the database. It claims enough to keep
// them busy for a time called the prefetch window: twice the latency of a claim, within these bounds.
const (
	minPrefetchWindow = 50 * time.Millisecond
	maxPrefetchWindow = 200 * time.Millisecond
)

// throughputForecast estimates the workers' speed, to decide how much work to claim in advance.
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

// predictLeasesToPrefetchForWorker predicts how many more leases one worker will start in the near future
// (prefetchWindow). It returns 0 if the worker has been on its current lease for so long that it seems stuck.
func (f *throughputForecast) predictLeasesToPrefetchForWorker(busyFor time.Duration) int {
	if f.meanTimePerLease == 0 || busyFor > f.meanTimePerLease+f.prefetchWindow() {
		return 0
	}
	return int((min(busyFor, f.meanTimePerLease) + f.prefetchWindow()) / f.meanTimePerLease)
}
