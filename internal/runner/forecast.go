package runner

import (
	"math"
	"time"
)

// The bounds of how far ahead the policy claims. Between them it is twice the duration of a claim.
const (
	minHorizon = 50 * time.Millisecond
	maxHorizon = 200 * time.Millisecond
)

// forecast estimates how many leases a worker will start before another claim could return.
type forecast struct {
	typical time.Duration // of a lease's work, as a moving geometric mean, which outliers hardly move; 0: unknown
	claim   time.Duration // of a claim, as a moving mean
}

func (f *forecast) observeWork(took time.Duration) {
	took = max(took, time.Microsecond)
	if f.typical == 0 {
		f.typical = took
	}
	const weight = 1.0 / 8
	f.typical = time.Duration(math.Round(float64(f.typical) * math.Pow(float64(took)/float64(f.typical), weight)))
}

func (f *forecast) observeClaim(took time.Duration) { f.claim += (took - f.claim) / 4 }

func (f *forecast) horizon() time.Duration { return min(max(2*f.claim, minHorizon), maxHorizon) }

// starts is how many more leases a worker will start within the horizon, if it has been busy with one for
// some time. Nothing is expected of a worker that is overdue.
func (f *forecast) starts(busy time.Duration) int {
	if f.typical == 0 || busy > f.typical+f.horizon() {
		return 0
	}
	return int((min(busy, f.typical) + f.horizon()) / f.typical)
}
