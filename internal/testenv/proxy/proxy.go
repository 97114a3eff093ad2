// Package proxy provides a TCP proxy that parses the MongoDB wire protocol, so that tests can drop, delay and
// hold individual commands and replies.
//
// The package depends only on the standard library and the driver, because users' tests import it through
// mongostoretest.
package proxy

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// Proxy is a fault-injecting TCP proxy for one MongoDB server. Its settings may be changed at any time, from
// any goroutine. It stops when its test ends.
type Proxy struct {
	tb       testing.TB
	target   string
	listener net.Listener
	done     chan struct{} // closed when the test ends
	wg       sync.WaitGroup

	onRequest        atomic.Pointer[Hook]
	onReply          atomic.Pointer[Hook]
	showHousekeeping atomic.Bool
	refuse           atomic.Bool

	mu            sync.Mutex
	conns         map[*proxyConn]struct{}
	accepted      int
	commandCounts map[string]int // number of commands received, by name
	requests      Counts
	replies       Counts
}

// New starts a proxy for the server at addr, a host:port.
func New(tb testing.TB, addr string) *Proxy {
	tb.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		tb.Fatalf("proxy: cannot listen: %v", err)
	}
	p := &Proxy{
		tb: tb, target: addr, listener: listener, done: make(chan struct{}),
		conns: map[*proxyConn]struct{}{}, commandCounts: map[string]int{},
	}
	p.wg.Go(p.accept)
	tb.Cleanup(func() {
		close(p.done)
		_ = listener.Close()
		p.CutAll()
		p.wg.Wait()
	})
	return p
}

// Addr returns the proxy's host:port.
func (p *Proxy) Addr() string { return p.listener.Addr().String() }

// URI returns a connection string for a direct connection through the proxy.
// For a replica set as a whole see [Through].
func (p *Proxy) URI() string { return "mongodb://" + p.Addr() + "/?directConnection=true" }

// Through returns client options that route connections to each proxy's server through that proxy, so a
// driver that discovers replica set members still uses the proxies. The options also shorten the heartbeat
// interval, because after a lost connection the driver sometimes waits a full interval, by default 10 s.
func Through(proxies ...*Proxy) *options.ClientOptions {
	return options.Client().SetDialer(proxyDialer(proxies)).SetHeartbeatInterval(time.Second)
}

type proxyDialer []*Proxy

func (d proxyDialer) DialContext(ctx context.Context, network, addr string) (net.Conn, error) {
	for _, p := range d {
		if p.target == addr {
			addr = p.Addr()
			break
		}
	}
	var dialer net.Dialer
	return dialer.DialContext(ctx, network, addr)
}

// OnRequest sets the hook for commands sent to the server. A nil hook forwards all commands.
func (p *Proxy) OnRequest(hook Hook) { setHook(&p.onRequest, hook) }

// OnReply sets the hook for replies sent to the client. A nil hook forwards all replies.
func (p *Proxy) OnReply(hook Hook) { setHook(&p.onReply, hook) }

func setHook(to *atomic.Pointer[Hook], hook Hook) {
	if hook == nil {
		to.Store(nil)
		return
	}
	to.Store(&hook)
}

// ShowHousekeeping sets whether hooks also see the driver's own commands (hello, ping, endSessions) and the
// notifier's commands. By default these are forwarded without calling a hook.
func (p *Proxy) ShowHousekeeping(show bool) { p.showHousekeeping.Store(show) }

// Refuse sets whether the proxy closes new connections immediately.
func (p *Proxy) Refuse(refuse bool) { p.refuse.Store(refuse) }

// CutAll closes both sides of all open connections. Held and delayed messages are lost.
func (p *Proxy) CutAll() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for c := range p.conns {
		c.close()
	}
}

// Requests returns the counts of the actions applied to commands.
func (p *Proxy) Requests() Counts {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.requests
}

// Replies returns the counts of the actions applied to replies.
func (p *Proxy) Replies() Counts {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.replies
}

// Seen returns the number of commands with the given name that the proxy has received.
func (p *Proxy) Seen(command string) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.commandCounts[command]
}

func (p *Proxy) accept() {
	for {
		client, err := p.listener.Accept()
		if err != nil {
			return // the test's cleanup closed the listener
		}
		p.wg.Go(func() { p.serve(client) })
	}
}

// serve proxies one client connection until it closes.
func (p *Proxy) serve(client net.Conn) {
	defer func() { _ = client.Close() }()
	if p.refuse.Load() {
		return
	}
	server, err := net.Dial("tcp", p.target)
	if err != nil {
		return // the server is down, so the client sees a closed connection
	}
	c := &proxyConn{p: p, client: client, server: server, done: make(chan struct{}), pending: map[int32]*Message{}, duplicated: map[int32]bool{}}
	defer c.close()
	if !p.register(c) {
		return
	}
	p.wg.Go(c.forwardReplies)
	c.forwardRequests()
	<-c.done // keep the connection registered until pending replies have arrived
	p.mu.Lock()
	delete(p.conns, c)
	p.mu.Unlock()
}

// register adds c to the open connections. It returns false if the proxy has stopped or is now refusing
// connections.
func (p *Proxy) register(c *proxyConn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	select {
	case <-p.done:
		return false
	default:
	}
	if p.refuse.Load() {
		return false
	}
	p.accepted++
	c.number = p.accepted
	p.conns[c] = struct{}{}
	return true
}

// applyHook returns the hook's action for m and counts that action.
func (p *Proxy) applyHook(hook *atomic.Pointer[Hook], counts *Counts, m *Message) Action {
	if m.isBackground() && !p.showHousekeeping.Load() {
		return Pass
	}
	action := Pass
	if h := hook.Load(); h != nil {
		action = (*h)(m)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	counts.add(action.kind)
	return action
}

var errCompressed = errors.New("proxy: compressed messages are not supported: remove the compressors option from the URI")
