package outbox_test

import (
	"bytes"
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"runtime/pprof"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// killable is the client of a simulated process. After kill it can neither use nor open connections, so the
// server sees a process crash, between two commands or during one.
type killable struct {
	client   *mongo.Client
	died     context.Context
	markDead context.CancelFunc

	mu       sync.Mutex
	conns    map[net.Conn]bool
	sessions map[string]bson.Raw // sessions that have started a transaction
	dead     bool
	plan     crashPlan
	releases *atomic.Int64
}

// crashPlan schedules the crash of a killable at the left-th command from now. If command is set, only
// commands of that name count.
type crashPlan struct {
	left    int // 0 means no crash
	command string
	point   crashPoint
	delay   time.Duration
}

type crashPoint int

const (
	beforeCommand crashPoint = iota
	duringCommand
	afterCommand
)

// randomCrashPlan returns a plan to crash within the next maxCommands commands.
func randomCrashPlan(rnd *rand.Rand, maxCommands int, commands ...string) crashPlan {
	f := crashPlan{left: 1 + rnd.IntN(maxCommands), point: crashPoint(rnd.IntN(3)), delay: time.Duration(rnd.IntN(3000)) * time.Microsecond}
	if len(commands) > 0 {
		f.command = commands[rnd.IntN(len(commands))]
	}
	return f
}

var errKilled = errors.New("the process is dead")

// newKillable connects a client to uri. The caller must call close.
func newKillable(tb testing.TB, uri string, releases *atomic.Int64) *killable {
	tb.Helper()
	k := &killable{conns: map[net.Conn]bool{}, sessions: map[string]bson.Raw{}, releases: releases}
	k.died, k.markDead = context.WithCancel(context.Background())
	client, err := mongo.Connect(options.Client().ApplyURI(uri).SetDialer(k).SetMonitor(k.monitor()).
		SetServerSelectionTimeout(time.Second).SetMaxPoolSize(4).SetServerMonitoringMode("poll"))
	require.NoError(tb, err)
	k.client = client
	return k
}

// close releases the driver's resources, whether or not the client was killed.
func (k *killable) close() {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()
	_ = k.client.Disconnect(ctx) // fails if the client was killed
	k.markDead()
}

// waitForBackgroundAborts returns once no goroutine of txnAttempt.abortInBackground is left. Disconnect does not interrupt a server
// selection, so the abort of a killed client lasts until its selection times out, which is longer than the check for leaked goroutines
// waits. The timeout must stay below maxTxnLifetime, which would end even a leaked abort.
func waitForBackgroundAborts(tb testing.TB) {
	tb.Helper()
	require.Eventually(tb, func() bool {
		var profile bytes.Buffer
		_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Buffer never fails
		return !bytes.Contains(profile.Bytes(), []byte("abortInBackground"))
	}, time.Minute, 50*time.Millisecond, "an abort of this test or a parallel test is still running")
}

// DialContext implements options.ContextDialer.
func (k *killable) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.dead {
		_ = conn.Close()
		return nil, errKilled
	}
	k.conns[conn] = true
	return &killableConn{Conn: conn, owner: k}, nil
}

type killableConn struct {
	net.Conn
	owner *killable
}

func (c *killableConn) Close() error {
	c.owner.mu.Lock()
	delete(c.owner.conns, c.Conn)
	c.owner.mu.Unlock()
	return c.Conn.Close()
}

// kill simulates a crash by closing all connections and refusing new ones.
func (k *killable) kill() {
	k.mu.Lock()
	k.dead = true
	conns := k.conns
	k.conns = map[net.Conn]bool{}
	k.mu.Unlock()
	for conn := range conns {
		_ = conn.Close()
	}
	k.markDead()
}

func (k *killable) isDead() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.dead
}

// arm replaces the crash plan.
func (k *killable) arm(f crashPlan) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.plan = f
}

// orphans returns the sessions whose transactions a crash may have left open.
func (k *killable) orphans() bson.A {
	k.mu.Lock()
	defer k.mu.Unlock()
	var all bson.A
	for _, lsid := range k.sessions {
		all = append(all, lsid)
	}
	return all
}

func (k *killable) monitor() *event.CommandMonitor {
	oneAttemptLess := append([]byte("attempts\x00"), bytes.Repeat([]byte{0xff}, 8)...)
	return &event.CommandMonitor{
		Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if e.CommandName == "update" && bytes.Contains(e.Command, oneAttemptLess) {
				k.releases.Add(1)
			}
			k.trackSession(e)
			k.maybeCrash(e.CommandName, false)
		},
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { k.maybeCrash(e.CommandName, true) },
	}
}

// trackSession records the session of a command that starts a transaction.
func (k *killable) trackSession(e *event.CommandStartedEvent) {
	lsid, ok := e.Command.Lookup("lsid").DocumentOK()
	if !ok || e.Command.Lookup("autocommit").Type == 0 {
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if e.Command.Lookup("startTransaction").Type != 0 {
		k.sessions[string(lsid)] = bson.Raw(bytes.Clone(lsid))
	}
}

// maybeCrash is called before and after each command, and kills the client when the crash plan says so.
func (k *killable) maybeCrash(command string, succeeded bool) {
	k.mu.Lock()
	f := &k.plan
	if f.left == 0 || succeeded != (f.point == afterCommand) || f.command != "" && f.command != command {
		k.mu.Unlock()
		return
	}
	f.left--
	now := *f
	k.mu.Unlock()
	switch {
	case now.left > 0:
	case now.point == duringCommand:
		time.AfterFunc(now.delay, k.kill)
	default:
		k.kill()
	}
}
