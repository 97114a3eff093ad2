package overload

import (
	"context"
	"sync"
	"time"
)

// generator submits jobs to a service.
type generator struct {
	*recorder
	service Service
	calls   sync.WaitGroup
}

func (g *generator) submit(ctx context.Context, n int) error {
	g.recordCall(n)
	err := g.service.Submit(ctx, n)
	if err != nil {
		g.recordError(n, err)
	}
	return err
}

// runClosedLoop has each caller submit a job and wait until it is done, again and again until the time end.
func (g *generator) runClosedLoop(ctx context.Context, callers int, end time.Duration) {
	waitCtx, cancel := context.WithDeadline(ctx, g.start.Add(end))
	defer cancel()
	var running sync.WaitGroup
	for range callers {
		running.Go(func() {
			for waitCtx.Err() == nil {
				done := make(chan struct{})
				if g.submit(ctx, g.addJob(g.now(), done)) == nil {
					select {
					case <-done:
					case <-waitCtx.Done():
					}
				}
			}
		})
	}
	running.Wait()
}

// runOpenLoop starts rate calls per second during p, each in its own goroutine, and returns when p has ended. It
// catches up after a delay, so a slow service cannot reduce its own load.
func (g *generator) runOpenLoop(ctx context.Context, rate float64, p period) {
	for i := 0; ctx.Err() == nil; i++ {
		scheduled := p.start + time.Duration(float64(i)/rate*float64(time.Second))
		time.Sleep(min(scheduled, p.end) - g.now())
		if scheduled >= p.end {
			return
		}
		n := g.addJob(scheduled, nil)
		g.calls.Go(func() { _ = g.submit(ctx, n) })
	}
}

// awaitJobs waits until no job is outstanding, or for the timeout.
func (g *generator) awaitJobs(ctx context.Context, timeout time.Duration) {
	isIdle := func(jobs []job) bool { return countJobs(jobs, isOutstanding) == 0 }
	for end := g.now() + timeout; !g.check(isIdle) && g.now() < end && ctx.Err() == nil; {
		time.Sleep(20 * time.Millisecond)
	}
}
