package harness

import (
	"context"
	"encoding/json"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"
)

const reportInterval = 200 * time.Millisecond

// WorkerContext returns a context that is cancelled when stdin closes, which happens when the parent stops
// the worker or dies.
func WorkerContext() (context.Context, context.CancelFunc) {
	signal.Ignore(os.Interrupt, syscall.SIGTERM) // the whole process group gets these signals; the parent handles them
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		cancel()
	}()
	return ctx, cancel
}

// Report periodically writes the counts to stdout as JSON lines, and once more when ctx is done.
func Report[C any](ctx context.Context, counts func() C) {
	out := json.NewEncoder(os.Stdout)
	for ctx.Err() == nil {
		_ = out.Encode(counts()) // if the parent is gone, stdin closes and ctx is cancelled
		Sleep(ctx, reportInterval)
	}
	_ = out.Encode(counts())
}

// Sleep waits for d, or until ctx is done.
func Sleep(ctx context.Context, d time.Duration) {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-ctx.Done():
	case <-t.C:
	}
}
