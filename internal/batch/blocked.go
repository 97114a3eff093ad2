package batch

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/wait"
)

// Watch finds out why a shared command is overdue. Either the server is slow, and splitting the command would slow
// it further. Or the command is blocked by one document, for example a locked one, and splitting frees the others.
// So Watch sends a few probes, each for one document. The command is blocked if a probe overtakes it.
type Watch struct {
	// OverdueAfter is when the first probes are sent. Their total doubles whenever the command's age does.
	OverdueAfter time.Duration
	// Requests is the number of requests in the command.
	Requests int
	// Probe sends a command for request i alone. It is called concurrently, and at most once for each request.
	Probe func(ctx context.Context, i int) error
	// NewTimer starts the timer for OverdueAfter. Defaults to time.AfterFunc.
	NewTimer func(time.Duration, func()) *time.Timer
}

// firstProbes is more than one, because a probe can be for the blocking document.
const firstProbes = 2

// Start calls onBlocked if the command turns out to be blocked. Call stop when the command has returned. It ends the
// probes, and reports whether onBlocked was called.
func (w Watch) Start(ctx context.Context, onBlocked func()) (stop func() (blocked bool)) {
	if w.NewTimer == nil {
		w.NewTimer = time.AfterFunc
	}
	ctx, cancel := context.WithCancel(ctx)
	sentAt, result := time.Now(), make(chan bool, 1)
	timer := w.NewTimer(w.OverdueAfter, func() {
		var probes sync.WaitGroup
		blocked := w.awaitBlocked(ctx, sentAt, &probes)
		if blocked {
			onBlocked()
		}
		probes.Wait()
		result <- blocked
	})
	return func() bool {
		cancel()
		return !timer.Stop() && <-result
	}
}

// Run calls send, and cancels it if its command is blocked.
func (w Watch) Run(ctx context.Context, send func(context.Context) error) (blocked bool, err error) {
	sendCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := w.Start(ctx, cancel)
	err = send(sendCtx)
	return stop() && err != nil, err
}

// awaitBlocked returns false once ctx is done.
func (w Watch) awaitBlocked(ctx context.Context, sentAt time.Time, probes *sync.WaitGroup) bool {
	order, latencies := rand.Perm(w.Requests), make(chan time.Duration, w.Requests)
	for sent, interval := 0, w.OverdueAfter; ctx.Err() == nil; interval *= 2 {
		for total := min(max(2*sent, firstProbes), len(order)); sent < total; sent++ {
			i := order[sent]
			probes.Go(func() {
				if began := time.Now(); w.Probe(ctx, i) == nil {
					latencies <- time.Since(began)
				}
			})
		}
		select {
		case latency := <-latencies: // on a slow server, a command often takes a few times as long as another
			return wait.For(ctx, 3*latency-time.Since(sentAt)) && ctx.Err() == nil
		case <-time.After(interval):
		case <-ctx.Done():
		}
	}
	return false
}
