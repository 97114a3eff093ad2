package mongostoretest

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// process simulates one process of an application. It is also the testing.TB of that process, whose context and
// cleanups end with the trial instead of the test.
//
// A real crash is impossible, because goroutines cannot be killed. Closing their connections would not stop them either: they would handle
// the errors and retry for many seconds. The simulated crash therefore blocks them in their database calls, until the trial's outcome has
// been read.
type process struct {
	testing.TB
	gate    *crashGate
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
	outcome *outcome // nil until the process has read it

	ignoresFailures, hasFailed atomic.Bool

	mu       sync.Mutex
	progress progress
	cleanups []func()
}

// newProcess returns a process that will crash at the given point. direct is a client that does not pass through the process's proxy, and
// so keeps working after the crash.
func newProcess(tb testing.TB, direct *mongo.Client, at crashPoint) *process {
	p := &process{TB: tb, gate: newCrashGate(direct, at)}
	p.ctx, p.cancel = context.WithCancel(tb.Context())
	return p
}

// connect returns a client whose commands pass through the gate.
func (p *process) connect() *mongo.Client {
	weather := BadWeather(p)
	weather.proxy.OnRequest(p.gate.onRequest)
	weather.proxy.OnReply(p.gate.onReply)
	client := weather.Client()
	p.Cleanup(func() {
		if err := p.gate.close(); err != nil {
			p.TB.Errorf("mongostoretest: cannot end the writes of a process: %v", err)
		}
	})
	return client
}

// execute runs main in a new goroutine, and waits until it ends or the process crashes.
func (p *process) execute(main func()) (crashed bool) {
	ended := make(chan struct{})
	p.running.Go(func() {
		defer close(ended)
		defer func() {
			if p.isMuted() { // the application may panic on the errors that it gets when the trial ends
				_ = recover()
			}
		}()
		main()
	})
	select {
	case <-ended:
	case <-p.gate.crashed:
	}
	return p.gate.hasCrashed()
}

// stop lets a crashed process return from its calls, and waits for it.
func (p *process) stop() {
	p.cancel()
	p.gate.release()
	p.running.Wait()
}

// runCleanups runs the cleanups one at a time, newest first. Each has its own goroutine, because a call of Fatal ends the goroutine and
// would skip the remaining cleanups.
func (p *process) runCleanups() {
	for cleanup := p.popCleanup(); cleanup != nil; cleanup = p.popCleanup() {
		p.running.Go(cleanup)
		p.running.Wait()
	}
}

func (p *process) popCleanup() (cleanup func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if last := len(p.cleanups) - 1; last >= 0 {
		cleanup = p.cleanups[last]
		p.cleanups = p.cleanups[:last]
	}
	return cleanup
}

func (p *process) callWithTimeout(call func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(p.ctx, defaultRealTimeLimit)
	defer cancel()
	return call(ctx)
}

func (p *process) setProgress(at progress) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.progress = at
}

func (p *process) lastProgress() progress {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.progress
}

func (p *process) isMuted() bool { return p.ignoresFailures.Load() || p.gate.hasCrashed() }

// The remaining methods override those of testing.TB.

func (p *process) Context() context.Context { return p.ctx }

func (p *process) Cleanup(cleanup func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.cleanups = append(p.cleanups, cleanup)
}

func (p *process) Errorf(format string, args ...any) {
	p.Helper()
	if !p.isMuted() {
		p.hasFailed.Store(true)
		p.TB.Errorf(format, args...)
	}
}

func (p *process) Error(args ...any) { p.Helper(); p.Errorf("%s", fmt.Sprintln(args...)) }
func (p *process) Fatal(args ...any) { p.Helper(); p.Fatalf("%s", fmt.Sprintln(args...)) }
func (p *process) FailNow()          { p.Fail(); runtime.Goexit() }

func (p *process) Fatalf(format string, args ...any) {
	p.Helper()
	p.Errorf(format, args...)
	runtime.Goexit()
}

func (p *process) Fail() {
	if !p.isMuted() {
		p.hasFailed.Store(true)
		p.TB.Fail()
	}
}
