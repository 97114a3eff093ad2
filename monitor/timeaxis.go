package monitor

import (
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"
)

// period is a time interval whose end is not before its start.
type period struct{ start, end time.Time }

// timeAxis maps times to positions in the chart of a run's calls. It is linear, except that it draws very long intervals as breaks of a
// fixed width. Otherwise a wait of days would leave no space for steps of milliseconds.
type timeAxis struct {
	Breaks []axisRange // the intervals that are not drawn to scale
	Ticks  []axisLabel // offsets from the start of the axis, or from the end of the previous break
	Labels []axisLabel // the lengths of the breaks

	times     []time.Time // the start and end times of all calls, sorted and without duplicates
	positions []percent   // the position of each element of times
}

// percent is a position or a length on the axis. It prints as an SVG length, because the content security policy
// forbids inline styles.
type percent float64

func (p percent) String() string { return strconv.FormatFloat(float64(p), 'f', 2, 64) + "%" }

type axisRange struct{ X, Width percent }

type axisLabel struct {
	X    percent
	Text string
}

// Anchor returns the SVG text-anchor that keeps the label inside the axis.
func (l axisLabel) Anchor() string {
	switch {
	case l.X < l.width()/2:
		return "start"
	case l.X > 100-l.width()/2:
		return "end"
	}
	return "middle"
}

const (
	minBreakLength = 10 * time.Second
	minBreakRatio  = 10 // see shortenDominantGaps

	minWaitBreakLength = time.Second
	maxWaitRatio       = 2 // see shortenWaits

	maxBreakWidth   percent = 22
	maxBreaksWidth  percent = 50 // the combined width of all breaks
	minBarWidth     percent = 0.7
	minTickDistance percent = 12
)

// newTimeAxis returns the axis for the periods in which calls worked or waited. There must be at least one period.
func newTimeAxis(work, waits []period) timeAxis {
	var a timeAxis
	for _, p := range slices.Concat(work, waits) {
		a.times = append(a.times, p.start, p.end)
	}
	slices.SortFunc(a.times, time.Time.Compare)
	a.times = slices.CompactFunc(a.times, time.Time.Equal)
	gaps := make([]axisGap, len(a.times)-1)
	for i := range gaps {
		isWork := slices.ContainsFunc(work, func(p period) bool { return !p.start.After(a.times[i]) && p.end.After(a.times[i]) })
		gaps[i] = axisGap{length: a.times[i+1].Sub(a.times[i]), isWork: isWork}
	}
	shortenWaits(gaps)
	shortenDominantGaps(gaps)
	var breaks percent
	var linearLength float64
	for _, gap := range gaps {
		if gap.isBreak {
			breaks++
		} else {
			linearLength += float64(gap.length)
		}
	}
	breakWidth := min(maxBreakWidth, maxBreaksWidth/max(breaks, 1))
	scale := (100 - breaks*breakWidth) / percent(max(linearLength, 1)) // the width of one nanosecond
	a.positions = make([]percent, len(a.times))
	for i, gap := range gaps {
		x := a.positions[i]
		width := percent(gap.length) * scale
		if gap.isBreak {
			width = breakWidth
			a.Breaks = append(a.Breaks, axisRange{x, width})
			a.addLabel(&a.Labels, x+width/2, formatElapsed(gap.length))
		}
		a.positions[i+1] = x + width
	}
	a.addTicks(scale)
	return a
}

// axisGap is the interval between two adjacent elements of timeAxis.times. isWork is true if any call was working during it.
type axisGap struct {
	length          time.Duration
	isWork, isBreak bool
}

// shortenWaits marks the longest waits as breaks, until the remaining waits together are at most maxWaitRatio times as long as all work.
// Otherwise many waits of a few minutes would shrink the bars of the steps to nothing. A wait shorter than minWaitBreakLength is never a
// break.
func shortenWaits(gaps []axisGap) {
	var work, waited float64
	var waits []time.Duration
	for _, gap := range gaps {
		if gap.isWork {
			work += float64(gap.length)
		} else {
			waits = append(waits, gap.length)
		}
	}
	slices.Sort(waits)
	for _, wait := range waits {
		waited += float64(wait)
		if work > 0 && waited > maxWaitRatio*work {
			minLength := max(wait/2, minWaitBreakLength) // include waits half as long, so that nearly equal waits look alike
			for i, gap := range gaps {
				gaps[i].isBreak = !gap.isWork && gap.length >= minLength
			}
			return
		}
	}
}

// shortenDominantGaps finds the shortest gap that lasts at least minBreakLength, and minBreakRatio times as long as all shorter gaps
// together. It marks that gap and all longer ones as breaks. Unlike shortenWaits, it also shortens work, because a step's duration includes
// its wait for a slot. The shortest gap always stays to scale.
func shortenDominantGaps(gaps []axisGap) {
	var linear []time.Duration
	for _, gap := range gaps {
		if !gap.isBreak {
			linear = append(linear, gap.length)
		}
	}
	slices.Sort(linear)
	var sum float64
	for i, length := range linear {
		if i > 0 && length >= minBreakLength && float64(length) >= minBreakRatio*sum {
			for j, gap := range gaps {
				gaps[j].isBreak = gap.isBreak || gap.length >= length
			}
			return
		}
		sum += float64(length)
	}
}

// addTicks adds ticks at round offsets, such as "+5 s". The offsets start again from zero after each break.
func (a *timeAxis) addTicks(scale percent) {
	a.addLabel(&a.Ticks, 0, "0")
	if len(a.times) == 1 {
		return
	}
	step := roundTickStep(float64(minTickDistance / scale))
	width := percent(step) * scale
	var from percent
	for _, next := range append(slices.Clone(a.Breaks), axisRange{X: 100}) {
		for n := 1; from+percent(n)*width <= next.X+0.001; n++ {
			a.addLabel(&a.Ticks, from+percent(n)*width, "+"+formatElapsed(time.Duration(n)*step))
		}
		from = next.X + next.Width
	}
}

// addLabel adds a label to list, unless it would overlap another.
func (a *timeAxis) addLabel(list *[]axisLabel, x percent, text string) {
	label := axisLabel{x, text}
	overlaps := func(other axisLabel) bool {
		return other.left() < label.left()+label.width() && label.left() < other.left()+other.width()
	}
	if !slices.ContainsFunc(slices.Concat(a.Ticks, a.Labels), overlaps) {
		*list = append(*list, label)
	}
}

// width estimates the share of the axis that the label covers on a screen as narrow as a phone's.
func (l axisLabel) width() percent { return 1.8 * percent(len(l.Text)+1) }

func (l axisLabel) left() percent {
	return l.X - map[string]percent{"middle": 0.5, "end": 1}[l.Anchor()]*l.width()
}

// roundTickStep returns a round duration of at least the given number of nanoseconds.
func roundTickStep(atLeast float64) time.Duration {
	const day = 24 * time.Hour
	for _, unit := range []struct {
		length    time.Duration
		multiples []time.Duration
	}{
		{time.Millisecond, []time.Duration{1, 2, 5, 10, 20, 50, 100, 200, 500}},
		{time.Second, []time.Duration{1, 2, 5, 10, 15, 30}},
		{time.Minute, []time.Duration{1, 2, 5, 10, 15, 30}},
		{time.Hour, []time.Duration{1, 2, 3, 6, 12, 24}},
		{day, []time.Duration{2, 5, 10, 20, 50, 100, 200, 500}},
	} {
		for _, n := range unit.multiples {
			if float64(n*unit.length) >= atLeast {
				return n * unit.length
			}
		}
	}
	return time.Duration(min(atLeast, math.MaxInt64/2))
}

// bar returns the position and width of the bar for p, which must be one of the periods passed to newTimeAxis. A very short bar is widened
// so that it is visible, and moved left if it would then extend past the end of the axis.
func (a *timeAxis) bar(p period) axisRange {
	position := func(t time.Time) percent {
		i, _ := slices.BinarySearchFunc(a.times, t, time.Time.Compare)
		return a.positions[i]
	}
	width := max(position(p.end)-position(p.start), minBarWidth)
	return axisRange{max(min(position(p.start), 100-width), 0), width}
}

// formatElapsed formats d in one unit, down to milliseconds, such as "5 ms", "1.2 s" or "48 h".
func formatElapsed(d time.Duration) string {
	unit := time.Millisecond
	name := "ms"
	switch {
	case d < time.Millisecond:
		return "<1 ms"
	case d > 72*time.Hour:
		unit = 24 * time.Hour
		name = "days"
	case d >= 2*time.Hour:
		unit = time.Hour
		name = "h"
	case d >= 2*time.Minute:
		unit = time.Minute
		name = "min"
	case d >= time.Second:
		unit = time.Second
		name = "s"
	}
	n := math.Round(10*float64(d)/float64(unit)) / 10
	if n >= 10 {
		n = math.Round(n)
	}
	return fmt.Sprintf("%g %s", n, name)
}
