package mongotest

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
)

// Stall blocks one handler call of a relay or a bus.
type Stall struct {
	Blocked        chan struct{} // closed when the call blocks
	Resume         chan struct{} // the test closes it to let the call return
	BeforeBlocking func()        // if set, the call executes it first

	once sync.Once
}

// NewStall returns a Stall that has not blocked a call yet.
func NewStall() *Stall {
	return &Stall{Blocked: make(chan struct{}), Resume: make(chan struct{})}
}

// BlockOnce blocks until Resume is closed or the test ends. After that, it returns at once.
func (s *Stall) BlockOnce(tb testing.TB) {
	s.once.Do(func() {
		if s.BeforeBlocking != nil {
			s.BeforeBlocking()
		}
		close(s.Blocked)
		select {
		case <-s.Resume:
		case <-tb.Context().Done():
		}
	})
}

// Process simulates a process that can crash. Its client connects through a proxy and reports to [Process.Monitor].
type Process struct {
	proxy    *Proxy
	inFlight sync.RWMutex // a crash waits for commands in flight, so that none is applied after it
	once     sync.Once
	crashed  chan struct{}
}

// NewProcess returns a process whose client connects through proxy.
func NewProcess(proxy *Proxy) *Process {
	return &Process{proxy: proxy, crashed: make(chan struct{})}
}

// Monitor returns the command monitor for the process's client.
func (p *Process) Monitor() *event.CommandMonitor {
	return &event.CommandMonitor{
		Started:   func(context.Context, *event.CommandStartedEvent) { p.inFlight.RLock() },
		Succeeded: func(context.Context, *event.CommandSucceededEvent) { p.inFlight.RUnlock() },
		Failed:    func(context.Context, *event.CommandFailedEvent) { p.inFlight.RUnlock() },
	}
}

// Crash keeps all later commands of the process from reaching the server.
func (p *Process) Crash() {
	p.once.Do(func() {
		p.inFlight.Lock()
		defer p.inFlight.Unlock()
		p.proxy.OnRequest(Always(Drop))
		close(p.crashed)
	})
}

// Crashed returns a channel that is closed when the process has crashed.
func (p *Process) Crashed() <-chan struct{} { return p.crashed }

// DrainUntilCrash calls drain, the Drain method of a relay or a bus. It reports whether the process crashed
// before drain returned.
func (p *Process) DrainUntilCrash(tb testing.TB, drain func(context.Context) (int, error)) (crashed bool) {
	tb.Helper()
	ctx, cancel := context.WithCancel(tb.Context())
	defer cancel()
	var err error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_, err = drain(ctx)
	}()
	tb.Cleanup(func() { <-ended })
	select {
	case <-p.crashed:
		return true
	case <-ended:
		require.NoError(tb, err)
	case <-time.After(Timeout):
		require.FailNow(tb, "the process neither crashed nor drained the store")
	}
	return false
}
