package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// nudgeDropper is a dialer that sends nudges to a collection that does not exist, where they do nothing. A cut connection
// would also fail other commands. An engine's poll asks for its pass with the same update, so one passes after each poll.
type nudgeDropper struct {
	hasPolled atomic.Bool
	dropped   atomic.Int64
}

func (d *nudgeDropper) DialContext(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, network, address)
	if err != nil {
		return nil, err
	}
	return nudgeDroppingConn{conn, d}, nil
}

type nudgeDroppingConn struct {
	net.Conn
	dropper *nudgeDropper
}

func (c nudgeDroppingConn) Write(message []byte) (int, error) {
	has := func(text string) bool { return bytes.Contains(message, []byte(text)) }
	listsLimits, seeksWaiter := has(limitsCollection) && has("\x02$gt\x00"), has("tickets.limit") && has("\x04$or\x00")
	switch {
	case has("\x02find\x00") && (listsLimits || seeksWaiter):
		c.dropper.hasPolled.Store(true)
	case has("$timers.nudge") && has("$subtract") && !c.dropper.hasPolled.Swap(false):
		c.dropper.dropped.Add(1)
		message = bytes.Replace(message, []byte(limitsCollection), bytes.ToUpper([]byte(limitsCollection)), 1)
	}
	return c.Conn.Write(message)
}

func engineWithoutNudges(f *fixture, opts flow.Options) (*flow.Engine, *nudgeDropper) {
	dropper := new(nudgeDropper)
	return f.engineOn(f.server.Client(f.t, options.Client().SetDialer(dropper)), mongostore.Config{Clock: f.clock}, opts), dropper
}

func isLimitNudged(f *fixture) bool {
	return !storedLimitDocument(f).Lookup("timers", "nudge").IsZero()
}

func TestLimitNeedsNoNudges(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, mode := range []string{"Drain", "Run"} {
		t.Run(mode, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				opts := concurrencyOf(1)
				opts.PollEvery = 50 * time.Millisecond
				var steps stepJournal
				e, _ := engineWithoutNudges(f, opts)
				limited, queued := registerTwoLimitedSteps(e, &steps), registerProcedure(e, "queued", steps.step("work"))
				f.drain(e)
				if mode == "Run" {
					defer f.run(e)()
				}

				starter, dropper := engineWithoutNudges(f, opts)
				enqueueInOrder(f, flow.Register[int, int](starter, "queued", nil), "a", "b")
				require.NoError(t, starter.Store().Close(f.ctx()))
				require.Positive(t, dropper.dropped.Load())
				runs := []*flow.Handle[int]{queued.Handle("a"), queued.Handle("b"), start(f, limited, "c", 0), start(f, limited, "d", 0)}

				if mode == "Drain" {
					f.drain(e)
					require.Len(t, steps.all(), 6)
				}
				for _, run := range runs {
					result(f, run)
				}
			})
		})
	}
}

func TestLimitThatCannotBeNudgedFailsDrain(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e, proxy := engineBehindProxy(f, concurrencyOf(1))
		f.drain(e)
		starter, _ := engineWithoutNudges(f, concurrencyOf(1))
		enqueueInOrder(f, flow.Register[int, int](starter, "job", nil), "a")

		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "update "+limitsCollection {
				clear(m.Reply.Lookup("ok").Value)
			}
			return mongotest.Pass
		})
		_, err := e.Drain(f.ctx())
		require.ErrorContains(t, err, "nudge")
	})
}

func TestLimitNudgeIsFlushedByClose(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, usesTransaction := range map[string]bool{"Immediate": false, "AfterTransaction": true} {
		t.Run(name, func(t *testing.T) {
			onReplicaSetWithLimitsSchema(t, func(t *testing.T, f *fixture) {
				f.drain(f.engine(concurrencyOf(1)))
				require.False(t, isLimitNudged(f))
				store, err := mongostore.New(f.client, mongostore.Config{Database: f.db, Clock: f.clock})
				require.NoError(t, err)
				e, err := flow.New(store, concurrencyOf(1))
				require.NoError(t, err)
				w := flow.Register[int, int](e, "job", nil)

				if usesTransaction {
					enqueueInUserTransaction(f, w, "a")
				} else {
					enqueueInOrder(f, w, "a")
				}
				require.NoError(t, store.Close(f.ctx()))
				require.True(t, isLimitNudged(f))
			})
		})
	}
}

func enqueueInUserTransaction(f *fixture, w *flow.Workflow[int, int], id string) {
	f.t.Helper()
	require.NoError(f.t, inUserTransaction(f, func(ctx context.Context) error {
		_, err := w.Start(ctx, id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}})
		return err
	}))
}

func TestLimitAdmitsOnlyTheStartsOfCommittedTransactions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onReplicaSetWithLimitsSchema(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		w := registerGatedHolder(e, &begun)
		set, err := limits.Open(e.Store())
		require.NoError(t, err)
		f.drain(e)
		startSlowly := func(id string, outcome error) error {
			return inUserTransaction(f, func(ctx context.Context) error {
				if _, err := w.Start(ctx, id, 0, flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}}); err != nil {
					return err
				}
				require.NoError(t, set.Flush(f.ctx())) // the nudge and its pass come before the commit
				require.True(t, isLimitNudged(f))
				f.drain(e)
				return outcome
			})
		}

		require.EqualError(t, startSlowly("aborted", errors.New("abort")), "abort")
		f.drain(e)
		require.Equal(t, flow.LimitStats{Name: "l", Limit: concurrencyOf(1).Limits["l"]}, statsOf(f, e))

		require.NoError(t, startSlowly("committed", nil))
		f.drain(e)
		require.Equal(t, []string{"committed"}, begun.all())
	})
}

// runLimitedEngineWithoutPolls returns the IDs of the runs of the workflow "job" as they begin.
func runLimitedEngineWithoutPolls(f *fixture) <-chan string {
	opts, begun := concurrencyOf(1), make(chan string, 10)
	opts.PollEvery = time.Hour
	e := f.engine(opts)
	registerProcedure(e, "job", func(c *flow.Context) error { begun <- c.RunID(); return nil })
	f.run(e)
	return begun
}

func TestLimitNudgeWakesAnEngineOfAnotherStore(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		begun := runLimitedEngineWithoutPolls(f)
		w := flow.Register[int, int](f.engine(concurrencyOf(1)), "job", nil)
		for i := range 4 { // the engine's first poll can find only the first run
			enqueueInOrder(f, w, fmt.Sprint(i))
			require.Equal(t, fmt.Sprint(i), mongotest.Receive(t, begun))
		}
	})
}

func TestLimitNudgeAfterATransactionWakesAnEngineOfAnotherStore(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onReplicaSetWithLimitsSchema(t, func(t *testing.T, f *fixture) {
		begun, committed := runLimitedEngineWithoutPolls(f), make(chan struct{}, 10)
		f.client = clientWithCommandHook(f, "update "+limitsCollection, func() { // on a slow machine, the nudge could come first
			select {
			case <-committed:
			case <-t.Context().Done():
			}
		})
		w := flow.Register[int, int](f.engine(concurrencyOf(1)), "job", nil)
		for i := range 3 {
			enqueueInUserTransaction(f, w, fmt.Sprint(i))
			committed <- struct{}{}
			require.Equal(t, fmt.Sprint(i), mongotest.Receive(t, begun))
		}
	})
}
