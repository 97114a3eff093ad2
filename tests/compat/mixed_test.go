package compat

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// TestMixedVersionsLatestRelease runs the latest release and the current code on one database: first
// alternately, each delivering the other's entries, and then concurrently.
func TestMixedVersionsLatestRelease(t *testing.T) {
	b := useBuilds(t)
	t.Parallel()
	programs := map[string]string{"old": b.program(t, latestRelease, peerPackage), "new": b.program(t, workingTree, peerPackage)}
	t.Run("OldWorker", func(t *testing.T) {
		t.Parallel()
		testSeparateWorker(t, programs, "new", "old")
	})
	t.Run("OldCommitter", func(t *testing.T) {
		t.Parallel()
		testSeparateWorker(t, programs, "old", "new")
	})
	t.Run("SlowHandlers", func(t *testing.T) {
		t.Parallel()
		testMixedSlowHandlers(t, programs)
	})
	for name, server := range map[string]func(testing.TB) *mongotest.Server{"Standalone": mongotest.Standalone, "ReplicaSet": mongotest.ReplicaSet} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testMixedExecutions(t, server(t), programs)
		})
	}
	t.Run("Killed", func(t *testing.T) {
		t.Parallel()
		testMixedKills(t, mongotest.Standalone(t), programs)
	})
	t.Run("Handover", func(t *testing.T) {
		t.Parallel()
		testMixedHandovers(t, programs["old"])
	})
	t.Run("Outbox", func(t *testing.T) {
		t.Parallel()
		testMixedOutbox(t, mongotest.ReplicaSet(t), programs)
	})
}

const (
	alternatingWrites = 10
	totalEntries      = alternatingWrites + 2*20 // per execution or outbox key; each peer writes 20 in the concurrent phase
)

func testMixedExecutions(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	old, current := startPeer(t, server, database, programs["old"], "old"), startPeer(t, server, database, programs["new"], "new")
	testMixedSetup(t, client.Database(database).Collection("executions"), old, current)
	_, err = store.Commit(t.Context(), &labeledOrder{mongostore.Header{ID: "order-0"}}, mongostore.Changes{})
	require.NoError(t, err)
	exchangeEntries(t, "executions", old, current)

	for i := range 5 {
		id := fmt.Sprintf("order-%d", i)
		var ledger struct {
			mongostore.Header
			Entries []string
		}
		require.NoError(t, store.Load(t.Context(), "ledger-"+id, &ledger))
		requireCompleteLedger(t, ledger.Entries)
		var order struct {
			mongostore.Header
			Sent, Fired int
		}
		require.NoError(t, store.Load(t.Context(), id, &order))
		require.Equal(t, []int{totalEntries, totalEntries}, []int{order.Sent, order.Fired})
		children, err := store.List(t.Context(), mongostore.ListOptions{ParentID: id})
		require.NoError(t, err)
		require.Len(t, children.Items, totalEntries)
	}
	found, err := store.List(t.Context(), mongostore.ListOptions{Labels: orderLabels})
	require.NoError(t, err)
	require.Len(t, found.Items, 1, "a type without labels must preserve stored labels")
	require.Equal(t, orderLabels, found.Items[0].Labels())
	stats, err := store.Stats(t.Context())
	require.NoError(t, err)
	require.Zero(t, stats, "no entry may be pending or dead-lettered")
}

// testMixedKills kills processes of both versions while they write and deliver. A final process must deliver
// all committed entries, in order.
func testMixedKills(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	sent := func() int {
		var last struct {
			mongostore.Header
			Sent int
		}
		_ = store.Load(t.Context(), "order-4", &last) // Sent stays 0 until the execution exists
		return last.Sent
	}
	for round := range 8 {
		before := sent()
		var both []*peer
		for name, program := range programs {
			p := startPeer(t, server, database, program, name)
			p.send("write-and-deliver executions")
			both = append(both, p)
		}
		require.Eventually(t, func() bool { return sent() > before+round }, mongotest.Timeout, 5*time.Millisecond)
		for _, p := range both {
			require.NoError(t, p.process.Kill())
		}
	}
	last := startPeer(t, server, database, programs["new"], "last")
	require.Eventually(t, func() bool {
		last.do("drain executions")
		stats, err := store.Stats(t.Context())
		require.NoError(t, err)
		return stats.Pending == 0
	}, time.Minute, 100*time.Millisecond, "the leases of killed processes must expire")

	for i := range 5 {
		id := fmt.Sprintf("order-%d", i)
		var order struct {
			mongostore.Header
			Sent, Fired int
		}
		require.NoError(t, store.Load(t.Context(), id, &order))
		require.Positive(t, order.Sent)
		require.Equal(t, order.Sent, order.Fired)
		var ledger struct {
			mongostore.Header
			Entries []string
		}
		require.NoError(t, store.Load(t.Context(), "ledger-"+id, &ledger))
		require.Len(t, ledger.Entries, order.Sent)
		for n, entry := range ledger.Entries {
			require.True(t, strings.HasPrefix(entry, fmt.Sprintf("%d ", n+1)), "entry %q is out of order at position %d", entry, n+1)
		}
	}
}

// labeledOrder is an order with labels. The peer program's Order type has none.
type labeledOrder struct{ mongostore.Header }

var orderLabels = map[string]string{"assignee": "bob"}

func (*labeledOrder) ExecutionLabels() map[string]string { return orderLabels }

func testMixedOutbox(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	store, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	exchangeEntries(t, "outbox", startPeer(t, server, database, programs["old"], "old"), startPeer(t, server, database, programs["new"], "new"))

	for i := range 5 {
		var ledger struct{ Entries []string }
		require.NoError(t, client.Database(database).Collection("ledgers").FindOne(t.Context(), bson.D{{Key: "_id", Value: fmt.Sprintf("key-%d", i)}}).Decode(&ledger))
		requireCompleteLedger(t, ledger.Entries)
	}
}

// testMixedSetup runs Setup in both versions, alternately and then concurrently. Each must succeed after the
// other, and the current version's Setup must restore its own set of indexes.
func testMixedSetup(t *testing.T, coll *mongo.Collection, old, current *peer) {
	t.Helper()
	indexes := func() (names []string) {
		specs, err := coll.Indexes().ListSpecifications(t.Context())
		require.NoError(t, err)
		for _, spec := range specs {
			names = append(names, spec.Name)
		}
		return names
	}
	current.do("setup executions")
	want := indexes()
	for range 3 {
		old.do("setup executions")
		current.do("setup executions")
		require.ElementsMatch(t, want, indexes())
	}
	for range 20 {
		old.send("setup executions")
		current.send("setup executions")
		old.wait()
		current.wait()
		require.Subset(t, indexes(), want)
	}
	current.do("setup executions")
	require.ElementsMatch(t, want, indexes())
}

// exchangeEntries has each peer deliver the other's entries, and then has both write and deliver
// concurrently.
func exchangeEntries(t *testing.T, storeName string, old, current *peer) {
	for range alternatingWrites / 2 {
		old.do("write " + storeName)
		current.do("drain " + storeName)
		current.do("write " + storeName)
		old.do("drain " + storeName)
	}
	for _, p := range []*peer{old, current} {
		p.send("write-and-deliver " + storeName)
	}
	for _, p := range []*peer{old, current} {
		p.wait()
	}
	current.do("drain " + storeName)
}

// requireCompleteLedger checks that a ledger has every entry, in order. An entry is "NUMBER WRITER
// DELIVERER".
func requireCompleteLedger(t *testing.T, entries []string) {
	t.Helper()
	require.Len(t, entries, totalEntries)
	for i, entry := range entries {
		require.True(t, strings.HasPrefix(entry, fmt.Sprintf("%d ", i+1)), "entry %q is out of order at position %d", entry, i+1)
		if i < alternatingWrites {
			require.Contains(t, []string{fmt.Sprintf("%d old new", i+1), fmt.Sprintf("%d new old", i+1)}, entry)
		}
	}
}

// peer is a running tests/compat/peer process, controlled by commands on its stdin.
type peer struct {
	t       *testing.T
	name    string
	process *os.Process
	in      io.Writer
	replies *bufio.Reader
}

func startPeer(t *testing.T, server *mongotest.Server, database, program, name string, args ...string) *peer {
	t.Helper()
	cmd := exec.Command(program, append([]string{server.URI(), database, name}, args...)...)
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = in.Close() // the peer exits when stdin is closed
		if t.Failed() {
			_ = cmd.Process.Kill()
		}
		_ = cmd.Wait()
	})
	return &peer{t: t, name: name, process: cmd.Process, in: in, replies: bufio.NewReader(out)}
}

func (p *peer) do(command string) {
	p.t.Helper()
	p.send(command)
	p.wait()
}

func (p *peer) send(command string) {
	p.t.Helper()
	_, err := fmt.Fprintln(p.in, command)
	require.NoError(p.t, err, p.name)
}

func (p *peer) wait() {
	p.t.Helper()
	reply, err := p.replies.ReadString('\n')
	require.NoError(p.t, err, p.name)
	require.Equal(p.t, "done\n", reply, p.name)
}
