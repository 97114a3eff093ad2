package mongotest

import (
	"maps"
	"sync"
	"testing"

	"github.com/stretchr/testify/assert"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// NAT imitates a NAT that forgets a client's pooled connections, to one server or to several routers. The driver's heartbeats and
// new connections still pass. It is safe for concurrent use.
type NAT struct {
	Proxies []*Proxy // pass them to [Through]

	mu        sync.Mutex
	filling   *sync.WaitGroup // not nil while Forget fills the pool
	forgotten map[natConnection]bool
	lostTries int
	remembers bool
}

type natConnection struct{ proxy, number int }

// NewNAT starts a proxy for each server.
func NewNAT(tb testing.TB, addrs ...string) *NAT {
	tb.Helper()
	n := &NAT{forgotten: map[natConnection]bool{}}
	for i, addr := range addrs {
		p := NewProxy(tb, addr)
		p.ShowHousekeeping(true)
		p.OnRequest(func(m *Message) Action { return n.route(natConnection{i, m.Conn}, m.Command) })
		n.Proxies = append(n.Proxies, p)
	}
	return n
}

// Forget fills the idle client's pool with the given number of connections, and then drops all messages on them.
func (n *NAT) Forget(tb testing.TB, client *mongo.Client, connections int) {
	tb.Helper()
	n.mu.Lock()
	n.filling = new(sync.WaitGroup)
	n.filling.Add(connections)
	n.mu.Unlock()
	Concurrently(connections, func(int) { assert.NoError(tb, client.Ping(tb.Context(), nil)) })
	n.mu.Lock()
	defer n.mu.Unlock()
	n.filling = nil
}

// RememberNext makes the connection of the next ping work again.
func (n *NAT) RememberNext() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.remembers = true
}

// RememberAllBut makes the connections work again, except those to the server with the given index. It returns their number.
func (n *NAT) RememberAllBut(server int) int {
	n.mu.Lock()
	defer n.mu.Unlock()
	maps.DeleteFunc(n.forgotten, func(c natConnection, _ bool) bool { return c.proxy != server })
	return len(n.forgotten)
}

func (n *NAT) route(c natConnection, command string) Action {
	n.mu.Lock()
	if filling := n.filling; filling != nil && command == "ping" {
		n.forgotten[c] = true
		n.mu.Unlock()
		filling.Done()
		filling.Wait() // so that each ping needs a connection of its own
		return Pass
	}
	defer n.mu.Unlock()
	switch {
	case command == "ping" && n.remembers:
		n.remembers = false
		delete(n.forgotten, c)
	case command == "ping":
	case n.forgotten[c] && command == "endSessions": // lets the client disconnect
		return Cut
	case n.forgotten[c]:
		n.lostTries++
	}
	if n.forgotten[c] {
		return Drop
	}
	return Pass
}

// LostTries returns how many commands other than pings the NAT has dropped.
func (n *NAT) LostTries() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.lostTries
}
