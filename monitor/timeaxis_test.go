package monitor

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// consecutivePeriods returns periods of the given lengths, each of which starts at the end of the previous one.
func consecutivePeriods(lengths ...time.Duration) (periods []period) {
	at := time.Unix(1e9, 0)
	for _, d := range lengths {
		periods, at = append(periods, period{at, at.Add(d)}), at.Add(d)
	}
	return periods
}

func TestAxisShortensOnlyDominantGaps(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	for _, c := range []struct {
		lengths       []time.Duration
		widths        []percent
		ticks, breaks []string
	}{
		{[]time.Duration{0}, []percent{minBarWidth}, []string{"0"}, nil},
		{[]time.Duration{48 * time.Hour}, []percent{100}, []string{"0", "+6 h", "+12 h", "+18 h", "+24 h", "+30 h", "+36 h", "+42 h"}, nil},
		{[]time.Duration{5 * ms, 4995 * ms}, []percent{minBarWidth, 99.9}, []string{"0", "+1 s", "+2 s", "+3 s", "+4 s", "+5 s"}, nil},
		{[]time.Duration{5 * ms, 48 * time.Hour, 5 * ms}, []percent{39, 22, 39}, []string{"0", "+2 ms", "+4 ms", "+2 ms", "+4 ms"}, []string{"48 h"}},
	} {
		periods := consecutivePeriods(c.lengths...)
		axis := newTimeAxis(periods, nil)
		for i, p := range periods {
			require.InDelta(t, float64(c.widths[i]), float64(axis.bar(p).Width), 0.01, c.lengths)
		}
		texts := func(labels []axisLabel) (all []string) {
			for _, label := range labels {
				all = append(all, label.Text)
			}
			return all
		}
		require.Equal(t, c.ticks, texts(axis.Ticks), c.lengths)
		require.Equal(t, c.breaks, texts(axis.Labels), c.lengths)
	}
}

func TestBarsStayInOrderAndInsideTheAxis(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	for range 500 {
		lengths := make([]time.Duration, 1+random.IntN(rowsPerPage))
		for i := range lengths {
			lengths[i] = time.Duration(random.Int64() >> random.IntN(64)) // from nothing to centuries
		}
		periods := consecutivePeriods(lengths...)
		n := random.IntN(len(periods) + 1)
		axis := newTimeAxis(periods[:n], periods[n:])
		var previous axisRange
		for _, p := range periods {
			bar := axis.bar(p)
			require.True(t, bar.X > previous.X-0.01 && bar.Width >= minBarWidth && bar.X+bar.Width < 100.01, "%v in %v", bar, lengths)
			previous = bar
		}
	}
}

func TestWaitsLeaveSpaceForSteps(t *testing.T) {
	t.Parallel()
	const step, s = 200 * time.Millisecond, time.Second
	for name, lengths := range map[string][]time.Duration{
		"growing waits": {5 * s, 30 * s, 2 * time.Minute, 10 * time.Minute, time.Hour, 6 * time.Hour},
		"many waits":    slices.Repeat([]time.Duration{8 * s}, 24),
		"one wait":      {9 * s},
	} {
		var alternating []time.Duration
		for _, wait := range lengths {
			alternating = append(alternating, step, wait)
		}
		var work, waits []period
		for pair := range slices.Chunk(consecutivePeriods(alternating...), 2) {
			work, waits = append(work, pair[0]), append(waits, pair[1])
		}
		for _, parallel := range [][]period{nil, {{work[0].start, work[0].start.Add(72 * time.Hour)}}} {
			axis := newTimeAxis(work, slices.Concat(waits, parallel))
			for _, p := range work {
				require.GreaterOrEqual(t, float64(axis.bar(p).Width)*float64(len(work)), 49.9, name)
			}
		}
	}
}
