package main

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"
)

// span is one execution of a step, as the step itself saw it.
type span struct{ start, end time.Duration }

// workLog records the steps of a trial.
type workLog struct {
	want     int
	complete chan struct{} // closed when want spans have ended
	origin   time.Time

	mu    sync.Mutex
	spans []span
}

func newWorkLog(want int) *workLog {
	return &workLog{want: want, complete: make(chan struct{}), origin: time.Now()}
}

// sleep records a span of at least d.
func (l *workLog) sleep(d time.Duration) {
	start := time.Since(l.origin)
	time.Sleep(d)
	end := time.Since(l.origin)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.spans = append(l.spans, span{start, end})
	if len(l.spans) == l.want {
		close(l.complete)
	}
}

// step returns a step that calls sleep.
func (l *workLog) step(d time.Duration) func(context.Context) error {
	return func(context.Context) error {
		l.sleep(d)
		return nil
	}
}

func (l *workLog) sorted() timeline {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.SortedFunc(slices.Values(l.spans), func(a, b span) int { return cmp.Compare(a.start, b.start) })
}

// timeline is a list of spans, sorted by their start.
type timeline []span

// mostAtOnce returns the largest number of spans that overlap.
func (t timeline) mostAtOnce() (most int) {
	for i, latest := range t {
		running := 0
		for _, s := range t[:i+1] {
			if s.end > latest.start {
				running++
			}
		}
		most = max(most, running)
	}
	return most
}

// percentInUse returns the share of slot time that the spans fill, from the first start until the last. After that no
// step waits, so a free slot is no loss.
func (t timeline) percentInUse(slots int) float64 {
	first := t[0].start
	last := t[len(t)-1].start
	var busy time.Duration
	for _, s := range t {
		busy += min(s.end, last) - s.start
	}
	return 100 * float64(busy) / float64(last-first) / float64(slots)
}

// mostStartsWithin returns the largest number of starts in any half-open window of the given length.
func (t timeline) mostStartsWithin(window time.Duration) (most int) {
	oldest := 0
	for i, s := range t {
		for s.start-t[oldest].start >= window {
			oldest++
		}
		most = max(most, i-oldest+1)
	}
	return most
}

// percentOfRate compares the period with the mean time from a start to the one that is a whole quota later. Dividing
// all starts by the elapsed time would instead count the first burst, which waits for no period.
func (t timeline) percentOfRate(quota int, period time.Duration) float64 {
	var total time.Duration
	for i, later := range t[quota:] {
		total += later.start - t[i].start
	}
	return 100 * float64(period) * float64(len(t)-quota) / float64(total)
}
