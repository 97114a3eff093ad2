package compat

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
	"github.com/execstore/mongostore/tests/compat/release"
)

// The releases whose processes run beside today's.
const oldest, latest = "374b649", "e20efd9"

// TestSideBySide lets a process of the oldest release and one of today share a database:
// in turns, where each delivers what the other wrote, and then both at once.
func TestSideBySide(t *testing.T) { sideBySide(t, oldest) }

func TestSideBySideWithTheLatestRelease(t *testing.T) { sideBySide(t, latest) }

func sideBySide(t *testing.T, commit string) {
	t.Parallel()
	programs := map[string]string{"old": filepath.Join(t.TempDir(), "old"), "new": filepath.Join(t.TempDir(), "new")}
	source := sourceOf(t, commit, "tests/compat/peer")
	require.NoError(t, release.Build(t.Context(), source, "tests/compat/peer", programs["old"]))
	require.NoError(t, release.Build(t.Context(), moduleRoot, "tests/compat/peer", programs["new"]))

	if commit == latest {
		t.Run("SlowHandlers", func(t *testing.T) {
			t.Parallel()
			slowSideBySide(t, programs)
		})
	}
	for name, server := range map[string]func(testing.TB) *mongotest.Server{"Standalone": mongotest.Standalone, "ReplicaSet": mongotest.ReplicaSet} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			executionsSideBySide(t, server(t), programs)
		})
	}
	t.Run("Killed", func(t *testing.T) {
		t.Parallel()
		killedSideBySide(t, mongotest.Standalone(t), programs)
	})
	t.Run("Carried", func(t *testing.T) {
		t.Parallel()
		carriedSideBySide(t, mongotest.Standalone(t), programs["old"])
	})
	t.Run("Outbox", func(t *testing.T) {
		t.Parallel()
		outboxSideBySide(t, mongotest.ReplicaSet(t), programs)
	})
	if commit != oldest {
		return // only that release has another retry policy
	}
	t.Run("Outage", func(t *testing.T) {
		t.Parallel()
		outageSideBySide(t, mongotest.ReplicaSet(t), programs)
	})
}

const (
	turns = 10
	all   = turns + 2*20 // entries of each execution, and of each key
)

func executionsSideBySide(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	old, today := start(t, server, database, programs["old"], "old"), start(t, server, database, programs["new"], "new")
	setUpSideBySide(t, client.Database(database).Collection("executions"), old, today)
	_, err = store.Commit(t.Context(), &labeled{mongostore.Header{ID: "order-0"}}, mongostore.Changes{})
	require.NoError(t, err)
	takeTurns(t, "executions", old, today)

	for i := range 5 {
		id := fmt.Sprintf("order-%d", i)
		var ledger struct {
			mongostore.Header
			Entries []string
		}
		require.NoError(t, store.Load(t.Context(), "ledger-"+id, &ledger))
		requireComplete(t, ledger.Entries)
		var order struct {
			mongostore.Header
			Sent, Fired int
		}
		require.NoError(t, store.Load(t.Context(), id, &order))
		require.Equal(t, []int{all, all}, []int{order.Sent, order.Fired})
		children, err := store.List(t.Context(), mongostore.ListOptions{ParentID: id})
		require.NoError(t, err)
		require.Len(t, children.Items, all)
	}
	found, err := store.List(t.Context(), mongostore.ListOptions{Labels: labels})
	require.NoError(t, err)
	require.Len(t, found.Items, 1, "who does not know labels leaves them")
	require.Equal(t, labels, found.Items[0].Labels())
	stats, err := store.Stats(t.Context())
	require.NoError(t, err)
	require.Zero(t, stats, "nothing is owed, and nothing was given up")
}

// killedSideBySide kills processes of both releases while they write and deliver. Whoever is left finds
// all that was committed, in order.
func killedSideBySide(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	store, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	sent := func() int {
		var last struct {
			mongostore.Header
			Sent int
		}
		_ = store.Load(t.Context(), "order-4", &last) // 0 until it exists
		return last.Sent
	}
	for round := range 8 {
		before := sent()
		var both []*peer
		for name, program := range programs {
			p := start(t, server, database, program, name)
			p.send("both executions")
			both = append(both, p)
		}
		require.Eventually(t, func() bool { return sent() > before+round }, mongotest.Timeout, 5*time.Millisecond)
		for _, p := range both {
			require.NoError(t, p.process.Kill())
		}
	}
	last := start(t, server, database, programs["new"], "last")
	require.Eventually(t, func() bool {
		last.do("drain executions")
		stats, err := store.Stats(t.Context())
		require.NoError(t, err)
		return stats.Pending == 0
	}, time.Minute, 100*time.Millisecond, "leases of the dead run out")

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
			require.True(t, strings.HasPrefix(entry, fmt.Sprintf("%d ", n+1)), "%q is in place %d", entry, n+1)
		}
	}
}

// labeled is an order that can be listed by its labels, which no peer has.
type labeled struct{ mongostore.Header }

var labels = map[string]string{"assignee": "bob"}

func (*labeled) ExecutionLabels() map[string]string { return labels }

func outboxSideBySide(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	store, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, store.Setup(t.Context()))
	takeTurns(t, "outbox", start(t, server, database, programs["old"], "old"), start(t, server, database, programs["new"], "new"))

	for i := range 5 {
		var ledger struct{ Entries []string }
		require.NoError(t, client.Database(database).Collection("ledgers").FindOne(t.Context(), bson.D{{Key: "_id", Value: fmt.Sprintf("key-%d", i)}}).Decode(&ledger))
		requireComplete(t, ledger.Entries)
	}
}

// setUpSideBySide lets both set up, in turns and then at once: each finds what it needs whatever the
// other made, and the last word is today's.
func setUpSideBySide(t *testing.T, coll *mongo.Collection, old, today *peer) {
	t.Helper()
	indexes := func() (names []string) {
		specs, err := coll.Indexes().ListSpecifications(t.Context())
		require.NoError(t, err)
		for _, spec := range specs {
			names = append(names, spec.Name)
		}
		return names
	}
	today.do("setup executions")
	want := indexes()
	for range 3 {
		old.do("setup executions")
		today.do("setup executions")
		require.ElementsMatch(t, want, indexes())
	}
	for range 20 {
		old.send("setup executions")
		today.send("setup executions")
		old.wait()
		today.wait()
		require.Subset(t, indexes(), want)
	}
	today.do("setup executions")
	require.ElementsMatch(t, want, indexes())
}

// outageSideBySide lets a receiver be away, with all defaults. Today's process goes on where the old
// one has begun, and buries nothing; the old one buries what has had its ten attempts, whoever made
// them.
func outageSideBySide(t *testing.T, server *mongotest.Server, programs map[string]string) {
	client, database := server.Database(t)
	executions, err := mongostore.New(client, mongostore.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, executions.Setup(t.Context()))
	events, err := outbox.New(client, outbox.Config{Database: database})
	require.NoError(t, err)
	require.NoError(t, events.Setup(t.Context()))
	dead := func() []int64 {
		ofExecutions, err := executions.Stats(t.Context())
		require.NoError(t, err)
		ofEvents, err := events.Stats(t.Context())
		require.NoError(t, err)
		return []int64{ofExecutions.Dead, ofEvents.Dead}
	}
	old, today := start(t, server, database, programs["old"], "old"), start(t, server, database, programs["new"], "new")
	const last = 30
	for _, what := range []string{"executions", "outbox"} {
		old.do("write " + what)
		for hour := range last {
			who := today
			if hour < 5 {
				who = old
			}
			who.do(fmt.Sprintf("away %s %d", what, hour))
		}
	}
	require.Equal(t, []int64{0, 0}, dead())
	requireStuck(t, executions, events, last)
	for _, what := range []string{"executions", "outbox"} {
		old.do(fmt.Sprintf("away %s %d", what, last))
	}
	require.Equal(t, []int64{5, 5}, dead())
}

// requireStuck wants all that is owed to have failed so often, whoever tried it, and to tell the last error.
func requireStuck(t *testing.T, executions *mongostore.Store, events *outbox.Store, attempts int) {
	t.Helper()
	const away = "the receiver is away"
	stuck, err := executions.Stuck(t.Context(), mongostore.StuckOptions{})
	require.NoError(t, err)
	require.Len(t, stuck.Items, 5)
	for _, s := range stuck.Items {
		require.Equal(t, away, s.LastError)
		require.GreaterOrEqual(t, s.Attempts, attempts)
	}
	failing, err := events.Stuck(t.Context(), outbox.StuckOptions{})
	require.NoError(t, err)
	require.Len(t, failing.Items, 5)
	for _, d := range failing.Items {
		require.Equal(t, away, d.LastError)
		require.GreaterOrEqual(t, d.Attempt, attempts)
	}
}

// takeTurns lets each process write what the other delivers, and then both do both.
func takeTurns(t *testing.T, what string, old, today *peer) {
	for range turns / 2 {
		old.do("write " + what)
		today.do("drain " + what)
		today.do("write " + what)
		old.do("drain " + what)
	}
	for _, p := range []*peer{old, today} {
		p.send("both " + what)
	}
	for _, p := range []*peer{old, today} {
		p.wait()
	}
	today.do("drain " + what)
}

// requireComplete looks at a ledger: number, who wrote it, who delivered it.
func requireComplete(t *testing.T, entries []string) {
	t.Helper()
	require.Len(t, entries, all)
	for i, entry := range entries {
		require.True(t, strings.HasPrefix(entry, fmt.Sprintf("%d ", i+1)), "%q is in place %d", entry, i+1)
		if i < turns {
			require.Contains(t, []string{fmt.Sprintf("%d old new", i+1), fmt.Sprintf("%d new old", i+1)}, entry)
		}
	}
}

// peer is a process that does as it is told.
type peer struct {
	t       *testing.T
	name    string
	process *os.Process
	in      io.Writer
	replies *bufio.Reader
}

func start(t *testing.T, server *mongotest.Server, database, program, name string, args ...string) *peer {
	t.Helper()
	cmd := exec.Command(program, append([]string{server.URI(), database, name}, args...)...)
	cmd.Stderr = os.Stderr
	in, err := cmd.StdinPipe()
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = in.Close() // it ends with its input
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
