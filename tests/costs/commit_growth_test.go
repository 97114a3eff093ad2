package costs_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var manyTimersDueAt = time.Unix(2_000_000_000, 0).UTC()

func armTimers(_ string, n int) (ch mongostore.Changes) {
	for i := range n {
		ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: "t" + strconv.Itoa(i), FireAt: manyTimersDueAt})
	}
	return ch
}

func cancelTimers(id string, n int) mongostore.Changes {
	ch := armTimers(id, n)
	for i := range ch.Timers {
		ch.Timers[i].Cancel = true
	}
	return ch
}

func ackTimers(id string, n int) (ch mongostore.Changes) {
	for _, op := range armTimers(id, n).Timers {
		ch.Acks = append(ch.Acks, mongostore.Timer{ExecutionID: id, Path: op.Path, FireAt: op.FireAt})
	}
	return ch
}

func emitEvents(_ string, n int) mongostore.Changes {
	return mongostore.Changes{Emits: make([]mongostore.Emit, n)}
}

func acksOfEvents(id string, seqs []int64) (acks []mongostore.Entry) {
	for _, seq := range seqs {
		acks = append(acks, mongostore.OutboxEntry{ExecutionID: id, Seq: seq})
	}
	return acks
}

func spawnChildren(_ string, n int) (ch mongostore.Changes) {
	for i := range n {
		ch.Spawns = append(ch.Spawns, mongostore.Spawn{ChildID: strconv.Itoa(i)})
	}
	return ch
}

// The server searches all stored timers for each path "timers.NAME", so such paths make a commit of many timers quadratic.
func TestCommitOfManyTimersHasNoPathForEach(t *testing.T) {
	t.Parallel()
	const n = 1000
	var paths atomic.Int64
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		paths.Add(int64(bytes.Count(e.Command, []byte("timers.")) + bytes.Count(e.Command, []byte("timers_carried."))))
	}}
	server := mongotest.AnyServer(t)
	_, database := server.Database(t)
	var commit string
	carry := func(context.Context) map[string]string { return map[string]string{"commit": commit} }
	s := newStore(t, server.Client(t, options.Client().SetMonitor(monitor)), database, mongostore.Config{Carry: carry})
	o := loadedOrder(t, s, "o")
	commitAndList := func(name string, ch mongostore.Changes) map[string]string {
		t.Helper()
		commit = name
		_, err := s.Commit(t.Context(), o, ch)
		require.NoError(t, err)
		stored, err := s.Inspect(t.Context(), o.ID)
		require.NoError(t, err)
		commitByPath := map[string]string{}
		for _, timer := range stored.Timers {
			commitByPath[timer.Path] = timer.Carried()["commit"]
		}
		return commitByPath
	}
	later := manyTimersDueAt.Add(time.Hour)
	require.Empty(t, commitAndList("nothing to cancel", cancelTimers(o.ID, n)))

	ch := armTimers(o.ID, 3*n)
	ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: "$a.b", FireAt: later}, mongostore.TimerOp{Path: "", FireAt: later})
	require.Len(t, commitAndList("arm", ch), 3*n+2)

	ch = cancelTimers(o.ID, n)
	ch.Timers = append(ch.Timers, mongostore.TimerOp{Path: "t7", FireAt: later}, mongostore.TimerOp{Path: "$a.b", Cancel: true})
	require.Len(t, commitAndList("cancel", ch), 2*n+2)

	ch = ackTimers(o.ID, 2*n)
	ch.Acks = ch.Acks[n:]
	require.Len(t, commitAndList("ack", ch), n+2)

	ch = ackTimers(o.ID, 3*n) // most of these are gone, and t7 has another time
	require.Equal(t, map[string]string{"": "arm", "t7": "cancel"}, commitAndList("ack again", ch))

	require.Zero(t, paths.Load())
}

func TestCommitOfManyAcksAndAnEventRemovesOnlyTheAckedEvents(t *testing.T) {
	t.Parallel()
	client, database := mongotest.AnyServer(t).Database(t)
	s := newStore(t, client, database, mongostore.Config{})
	o := newOrder("o")
	first, err := s.Commit(t.Context(), o, emitEvents(o.ID, 1000))
	require.NoError(t, err)
	var acked, kept []int64
	for i, seq := range first.OutboxSeqs {
		if i%7 == 3 {
			kept = append(kept, seq)
		} else {
			acked = append(acked, seq)
		}
	}
	slices.Reverse(acked)
	ch := emitEvents(o.ID, 1)
	ch.Acks = acksOfEvents(o.ID, acked)

	second, err := s.Commit(t.Context(), o, ch)

	require.NoError(t, err)
	stored, err := s.Inspect(t.Context(), o.ID)
	require.NoError(t, err)
	var pending []int64
	for _, e := range stored.Outbox {
		pending = append(pending, e.Seq)
	}
	require.Equal(t, append(kept, second.OutboxSeqs...), pending)
}

func TestCommitOfManyTimersIsTooLargeForAFullDocument(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "writes many megabytes")
	client, database := mongotest.AnyServer(t).Database(t)
	s := newStore(t, client, database, mongostore.Config{WarnBytes: -1})
	o := newOrder("o")
	_, err := s.Commit(t.Context(), o, mongostore.Changes{Emits: []mongostore.Emit{{Event: strings.Repeat("x", 16<<20-100_000)}}})
	require.NoError(t, err)

	_, err = s.Commit(t.Context(), o, armTimers(o.ID, 20_000))

	require.ErrorIs(t, err, mongostore.ErrTooLarge)
}

// BenchmarkCommitOfManyEntries reports the time per entry, in this process and on the server. It is the same at each size if the cost of
// a commit is linear.
func BenchmarkCommitOfManyEntries(b *testing.B) {
	type changes func(id string, n int) mongostore.Changes
	none := func(string, int) mongostore.Changes { return mongostore.Changes{} }
	for _, tc := range []struct {
		name             string
		before, measured changes // the measured commit is the first if before is nil
	}{
		{"FirstTimers", nil, armTimers},
		{"NewTimers", none, armTimers},
		{"SameTimers", armTimers, armTimers},
		{"CancelledTimers", armTimers, cancelTimers},
		{"AckedTimers", armTimers, ackTimers},
		{"OneAmongManyTimers", armTimers, func(id string, _ int) mongostore.Changes { return armTimers(id, 1) }},
		{"Events", emitEvents, emitEvents},
		{"AckedEvents", emitEvents, none},
		{"AckedEventsAndNewEvents", emitEvents, emitEvents},
		{"Spawns", spawnChildren, spawnChildren},
	} {
		for _, n := range []int{3125, 12_500, 50_000} {
			b.Run(fmt.Sprint(tc.name, "/", n), func(b *testing.B) {
				var onServer atomic.Int64
				monitor := &event.CommandMonitor{Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) {
					onServer.Add(int64(e.Duration))
				}}
				server := mongotest.AnyServer(b)
				_, database := server.Database(b)
				s := newStore(b, server.Client(b, options.Client().SetMonitor(monitor)), database, mongostore.Config{WarnBytes: -1})
				var inCommands time.Duration
				for i := 0; b.Loop(); i++ {
					b.StopTimer()
					o := newOrder(strconv.Itoa(i))
					ch := tc.measured(o.ID, n)
					if tc.before != nil {
						res, err := s.Commit(b.Context(), o, tc.before(o.ID, n))
						require.NoError(b, err)
						if strings.HasPrefix(tc.name, "AckedEvents") {
							ch.Acks = acksOfEvents(o.ID, res.OutboxSeqs)
						}
					}
					onServer.Store(0)
					b.StartTimer()
					_, err := s.Commit(b.Context(), o, ch)
					require.NoError(b, err)
					inCommands += time.Duration(onServer.Load())
				}
				b.ReportMetric(float64(b.Elapsed()-inCommands)/float64(b.N*n), "client-ns/entry")
				b.ReportMetric(float64(inCommands)/float64(b.N*n), "server-ns/entry")
			})
		}
	}
}
