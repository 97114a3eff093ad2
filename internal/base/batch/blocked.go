package batch

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/execstore/mongostore/internal/base/wait"
)

// Watch finds out why a shared command, which carries several requests, is overdue (slower than expected). If the server is
// slow, splitting the command would add load. If one document blocks the command, for example because it is locked, splitting
// frees the other requests. To tell these cases apart, Watch sends a few probes, which are commands for a single document. The
// shared command counts as blocked if it takes longer than the latency of a probe can explain.
type Watch struct {
	// OverdueAfter is the command's age at which the first probes are sent. The number of probes doubles with that age.
	OverdueAfter time.Duration
	// DecideAfter is the command's age after which any successful probe means that the command is blocked. It must
	// leave enough time to send the requests individually.
	DecideAfter time.Duration
	// Requests is the number of requests in the command.
	Requests int
	// Probe sends a command for request i alone. It is called concurrently, and at most once for each request.
	Probe func(ctx context.Context, i int) error
	// ProbeServer, if not nil, is a probe that no document can block. It is called after DecideAfter. Without it, a command
	// would never count as blocked if all its probes were for locked documents.
	ProbeServer func(ctx context.Context) error
	// NewTimer starts the timer for OverdueAfter. Defaults to time.AfterFunc.
	NewTimer func(time.Duration, func()) *time.Timer
}

// firstProbes is the number of probes in the first round. A single probe might be for the locked document, and would then
// block like the shared command.
const firstProbes = 2

// Start calls onBlocked if the command turns out to be blocked. Call stop when the command has returned. It ends the
// probes, and reports whether onBlocked was called.
func (w Watch) Start(ctx context.Context, onBlocked func()) (stop func() (blocked bool)) {
	if w.NewTimer == nil {
		w.NewTimer = time.AfterFunc
	}
	ctx, cancel := context.WithCancel(ctx)
	sentAt := time.Now()
	result := make(chan bool, 1)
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

// awaitBlocked sends probes until they show that the command is blocked, and then returns true. It returns false once ctx
// is done.
func (w Watch) awaitBlocked(ctx context.Context, sentAt time.Time, probes *sync.WaitGroup) bool {
	blockedAges := make(chan time.Duration, w.Requests+1)
	measure := func(probe func(context.Context) error) {
		began := time.Now()
		if probe(ctx) == nil {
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
	sent := 0
	for interval := w.OverdueAfter; ctx.Err() == nil; interval *= 2 {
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

// maxExplainedAge estimates from one probe how long the shared command can take if the server is only slow. An older
// command counts as blocked. The estimate is the larger of two: three times the probe's latency, and the time that a server
// short of CPU needs if each request costs as much as the probe.
func (w Watch) maxExplainedAge(ageAtProbe, latency time.Duration) time.Duration {
	const maxTimePerRequest = 10 * time.Millisecond // a slower probe has probably waited for the network or the disk, not for a CPU
	return max(3*latency, ageAtProbe+time.Duration(w.Requests)*min(latency, maxTimePerRequest))
}
