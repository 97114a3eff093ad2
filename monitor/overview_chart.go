package monitor

import (
	"fmt"
	"time"

	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// finishedCharts shows the finished runs of one or more queues.
type finishedCharts struct {
	Hour, Day         finishedChart
	GapFrom, GapUntil timeView // a time span whose finished runs are missing from the counts; unset if there is none
	MissingQueues     []string // the queues whose counts could not be read
}

type finishedChart struct {
	Name, Title, StepName string
	Total                 outcomeCounts
	Periods               []chartPeriod

	step           time.Duration
	periodsPerTick int
}

type outcomeCounts struct{ Done, Failed, Cancelled int }

func (c *outcomeCounts) add(count runquery.Count) {
	switch count.Status {
	case runformat.Done:
		c.Done += int(count.Runs)
	case runformat.Failed:
		c.Failed += int(count.Runs)
	case runformat.Cancelled:
		c.Cancelled += int(count.Runs)
	}
}

// Sum returns the number of finished runs.
func (c outcomeCounts) Sum() int { return c.Done + c.Failed + c.Cancelled }

// Text describes the counts in words.
func (c outcomeCounts) Text() string {
	return fmt.Sprintf("%s done, %s failed, %s cancelled", groupDigits(c.Done), groupDigits(c.Failed), groupDigits(c.Cancelled))
}

type chartPeriod struct {
	outcomeCounts
	HasGap bool
	start  time.Time
}

// Clock formats the start of the period in UTC.
func (p chartPeriod) Clock() string { return p.start.UTC().Format("15:04") }

func newFinishedCharts(now time.Time) *finishedCharts {
	c := &finishedCharts{
		Hour: finishedChart{Name: "hour", Title: "Last hour", StepName: "5 minutes", step: runquery.FineStep, periodsPerTick: 3},
		Day:  finishedChart{Name: "day", Title: "Last day", StepName: "hour", step: runquery.CoarseStep, periodsPerTick: 6},
	}
	c.GapFrom.requestTime = now
	c.GapUntil.requestTime = now
	for chart, start := range map[*finishedChart]time.Time{&c.Hour: runquery.HourStart(now), &c.Day: runquery.DayStart(now)} {
		for ; !start.After(now); start = start.Add(chart.step) {
			chart.Periods = append(chart.Periods, chartPeriod{start: start})
		}
	}
	return c
}

func (c *finishedCharts) add(f runquery.Finished) {
	c.Hour.add(f)
	c.Day.add(f)
	if f.GapUntil.IsZero() {
		return
	}
	if !c.GapFrom.IsSet() || f.GapFrom.Before(c.GapFrom.shownTime) {
		c.GapFrom.shownTime = f.GapFrom
	}
	if f.GapUntil.After(c.GapUntil.shownTime) {
		c.GapUntil.shownTime = f.GapUntil
	}
}

func (c *finishedChart) add(f runquery.Finished) {
	for _, count := range f.Counts {
		if since := time.Unix(count.Start, 0).Sub(c.Periods[0].start); since >= 0 {
			// The counts are read a moment after the chart's periods were set up, so a count may belong to a newer period. Add it to the last one.
			c.Periods[min(int(since/c.step), len(c.Periods)-1)].add(count)
			c.Total.add(count)
		}
	}
	for i, p := range c.Periods {
		// Mark the periods that overlap the gap. The gap excludes GapFrom itself, which may be the last microsecond of a period. Without
		// the added millisecond, that period would be marked although its counts are complete.
		if !f.GapUntil.Before(p.start) && f.GapFrom.Add(time.Millisecond).Before(p.start.Add(c.step)) {
			c.Periods[i].HasGap = true
		}
	}
}

// HasGap reports whether some finished runs are missing from the chart, so that Total may be too low.
func (c finishedChart) HasGap() (hasGap bool) {
	for _, p := range c.Periods {
		hasGap = hasGap || p.HasGap
	}
	return hasGap
}

// Scale returns the number of runs that a bar of full height stands for: the largest count of any period, rounded up to one significant
// digit.
func (c finishedChart) Scale() int {
	highest := 1
	for _, p := range c.Periods {
		highest = max(highest, p.Sum())
	}
	unit := 1
	for unit*10 < highest {
		unit *= 10
	}
	return (highest + unit - 1) / unit * unit
}

// The chart's heights are in pixels, and its widths are percentages. It can thus stretch to any screen width without scaling its text.
const (
	chartBaseline    = 124.0
	chartBarsHeight  = 100.0
	minSegmentHeight = 4.0 // keeps one failed run visible among thousands of others
)

type chartBar struct {
	chartPeriod
	X, Width, Center string
	HasTick          bool
	Segments         []chartSegment
}

type chartSegment struct{ Class, Y, Height string }

// Bars returns one stacked bar for each period. Failed runs are at the bottom, where their heights are easiest to compare.
func (c finishedChart) Bars() (bars []chartBar) {
	slot := 100 / float64(len(c.Periods))
	scale := float64(c.Scale())
	percent := func(slots float64) string { return fmt.Sprintf("%.2f%%", slots*slot) }
	for i, p := range c.Periods {
		bar := chartBar{chartPeriod: p, X: percent(float64(i) + 0.15), Width: percent(0.7), Center: percent(float64(i) + 0.5)}
		bar.HasTick = i%c.periodsPerTick == c.periodsPerTick/2
		y := chartBaseline
		stack := func(class string, runs int) {
			if runs > 0 {
				height := max(float64(runs)/scale*chartBarsHeight, minSegmentHeight)
				y -= height
				bar.Segments = append(bar.Segments, chartSegment{class, fmt.Sprintf("%.1f", y), fmt.Sprintf("%.1f", height)})
			}
		}
		stack("failed", p.Failed)
		stack("done", p.Done)
		stack("cancelled", p.Cancelled)
		bars = append(bars, bar)
	}
	return bars
}
