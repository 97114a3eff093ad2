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
// So Watch sends a few probes, each for one document. The command is blocked if it takes longer than a probe's latency
// explains.
type Watch struct {
	// OverdueAfter is when the first probes are sent. Their total doubles whenever the command's age does.
	OverdueAfter time.Duration
	// DecideAfter is the age from which any reply to a probe makes the command count as blocked. It leaves the requests
	// time to go alone.
	DecideAfter time.Duration
	// Requests is the number of requests in the command.
	Requests int
	// Probe sends a command for request i alone. It is called concurrently, and at most once for each request.
	Probe func(ctx context.Context, i int) error
	// ProbeServer, if not nil, is a probe that no document can block. It is called after DecideAfter, because
	// every other probe may have been for a blocking document.
	ProbeServer func(ctx context.Context) error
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
	blockedAges := make(chan time.Duration, w.Requests+1)
	measure := func(probe func(context.Context) error) {
		if began := time.Now(); probe(ctx) == nil {
			blockedAges <- min(w.maxExplainedAge(began.Sub(sentAt), time.Since(began)), w.DecideAfter)
		}
	}
	if w.ProbeServer != nil {
		probes.Go(func() {
			if wait.For(ctx, w.DecideAfter-time.Since(sentAt)) {
				measure(w.ProbeServer)
			}
		})
	}
	order := rand.Perm(w.Requests)
	for sent, interval := 0, w.OverdueAfter; ctx.Err() == nil; interval *= 2 {
		for total := min(max(2*sent, firstProbes), len(order)); sent < total; sent++ {
			i := order[sent]
			probes.Go(func() { measure(func(ctx context.Context) error { return w.Probe(ctx, i) }) })
		}
		select {
		case age := <-blockedAges:
			return wait.For(ctx, age-time.Since(sentAt)) && ctx.Err() == nil
		case <-time.After(interval):
		case <-ctx.Done():
		}
	}
	return false
}

// maxExplainedAge returns how long the command can take on a server that is only slow, given one probe. Any command
// can take a few times as long as another. If the server lacks CPU, each request can also take as long as the probe.
func (w Watch) maxExplainedAge(ageAtProbe, latency time.Duration) time.Duration {
	const maxTimePerRequest = 10 * time.Millisecond // a slower probe has probably waited for the network or the disk
	return max(3*latency, ageAtProbe+time.Duration(w.Requests)*min(latency, maxTimePerRequest))
}
