package mongostoretest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/proxy"
)

// crashPoint is the moment just before or just after a write. The zero value means that there is no crash.
type crashPoint struct {
	write   int // the number of the write, starting at 1
	isAfter bool
}

// crashGate simulates the crash of one process, through the request and reply hooks of its proxy. It counts the writes,
// and from the crash point on it blocks all commands and replies.
type crashGate struct {
	direct   *mongo.Client
	at       crashPoint
	crashed  chan struct{}
	released chan struct{}
	release  func() // unblocks the commands and replies for good

	mu           sync.Mutex
	isCounting   bool
	isClosed     bool
	writes       []string            // the descriptions of the counted writes
	fatalConn    int                 // the connection whose next reply causes the crash; 0 if none
	inFlight     map[int]bool        // the connections on which a write awaits its reply
	transactions map[string][]string // the writes of each open transaction, by the BSON of its session's ID
}

func newCrashGate(direct *mongo.Client, at crashPoint) *crashGate {
	g := &crashGate{
		direct: direct, at: at, crashed: make(chan struct{}), released: make(chan struct{}),
		inFlight: map[int]bool{}, transactions: map[string][]string{},
	}
	g.release = sync.OnceFunc(func() { close(g.released) })
	return g
}

func (g *crashGate) startCounting() { g.setCounting(true) }
func (g *crashGate) stopCounting()  { g.setCounting(false) }

func (g *crashGate) setCounting(on bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isCounting = on
}

func (g *crashGate) hasCrashed() bool { return isClosed(g.crashed) }
func (g *crashGate) isBlocking() bool { return g.hasCrashed() && !isClosed(g.released) }

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

func (g *crashGate) onRequest(m *proxy.Message) proxy.Action {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isCounting && !g.hasCrashed() && isCrashPoint(m) {
		g.count(m)
	}
	if g.isBlocking() {
		g.mu.Unlock()
		<-g.released
		g.mu.Lock()
	}
	if g.isClosed {
		return proxy.Cut
	}
	if session := transactionSession(m); session != "" && isWrite(m.Command) {
		g.transactions[session] = append(g.transactions[session], describeWrite(m))
	}
	if (isWrite(m.Command) || isCommittingWrite(m)) && isAcknowledged(m) {
		g.inFlight[m.Conn] = true
	}
	return proxy.Pass
}

func (g *crashGate) count(m *proxy.Message) {
	description := describeWrite(m)
	if writes := g.transactions[transactionSession(m)]; writes != nil {
		description += " of " + strings.Join(writes, "; ")
	}
	g.writes = append(g.writes, description)
	switch {
	case len(g.writes) != g.at.write:
	case g.at.isAfter:
		g.fatalConn = m.Conn
	default:
		close(g.crashed)
	}
}

func (g *crashGate) onReply(m *proxy.Message) proxy.Action {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.inFlight, m.Conn)
	if m.Command == "commitTransaction" || m.Command == "abortTransaction" {
		delete(g.transactions, transactionSession(m))
	}
	if m.Conn == g.fatalConn && g.isCounting && !g.hasCrashed() {
		close(g.crashed)
	}
	if g.isBlocking() {
		return proxy.Hold(g.released)
	}
	return proxy.Pass
}

func (g *crashGate) writeCount() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.writes)
}

// describeCrash says where the process crashed. For a crash before a write it also names the previous write, because the
// work between the two is repeated.
func (g *crashGate) describeCrash() string {
	g.mu.Lock()
	defer g.mu.Unlock()
	name := func(write int) string { return fmt.Sprintf("write %d (%s)", write, g.writes[write-1]) }
	switch {
	case g.at.isAfter:
		return "the process crashed just after " + name(g.at.write)
	case g.at.write == 1:
		return "the process crashed just before " + name(1)
	}
	return "the process crashed just before " + name(g.at.write) + ", which follows " + name(g.at.write-1)
}

// close rejects all further commands, so that no late write reaches the database of the next trial.
func (g *crashGate) close() error {
	g.mu.Lock()
	g.isClosed = true
	g.mu.Unlock()
	return g.endWrites()
}

// endWrites waits for the process's writes in flight, and aborts its open transactions. The server would otherwise keep their locks for a
// minute of real time, and block the next process. The gate must be blocking or closed, so that no further write begins.
func (g *crashGate) endWrites() error {
	ctx, cancel := context.WithTimeout(context.Background(), defaultRealTimeLimit)
	defer cancel()
	for {
		g.mu.Lock()
		inFlight := len(g.inFlight)
		sessions := slices.Collect(maps.Keys(g.transactions))
		g.mu.Unlock()
		// Kill the sessions on every pass, because a write in flight may be waiting for a transaction, or may begin one.
		if err := killSessions(ctx, g.direct, sessions); err != nil || inFlight == 0 {
			return err
		}
		if !wait.For(ctx, time.Millisecond) {
			return ctx.Err()
		}
	}
}

func killSessions(ctx context.Context, client *mongo.Client, sessions []string) error {
	if len(sessions) == 0 { // given an empty list, the server would kill all of the user's sessions
		return nil
	}
	ids := make([]bson.Raw, len(sessions))
	for i, session := range sessions {
		ids[i] = bson.Raw(session)
	}
	return client.Database("admin").RunCommand(ctx, bson.D{{Key: "killSessions", Value: ids}}).Err()
}
