package store_test

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseHandover checks when a commit takes the lease for a relay of its own store. lease_handover_faults_test.go has the
// tests with lost replies, stops and crashes.
func exerciseHandover(t *testing.T, h *harness) {
	run(t, h.withIndexes, handoverTests)
	run(t, h.withOwnIndexes, handoverFaultTests)
}

// handoverFixture is a running, idle relay on a store behind a proxy.
type handoverFixture struct {
	*proxiedBundle
	sent      mongotest.Commands
	idle      chan struct{} // signaled when the relay has polled and found nothing
	delivered chan mongostore.Entry
	observed  deliveries
	stop      func()
	ended     <-chan struct{}
}

// startHandoverFixture starts the relay. handle may be nil.
func startHandoverFixture(t *testing.T, b *bundle, cfg mongostore.RelayConfig, handle entryHandler) *handoverFixture {
	t.Helper()
	f := &handoverFixture{idle: make(chan struct{}, 1), delivered: make(chan mongostore.Entry, 100)}
	monitor := f.sent.Monitor()
	record := monitor.Started
	monitor.Started = func(ctx context.Context, e *driverevent.CommandStartedEvent) {
		if record(ctx, e); e.Command.Lookup("filter", "due_at", "$gt").Type != 0 {
			select {
			case f.idle <- struct{}{}:
			default:
			}
		}
	}
	opts := options.Client().SetRetryWrites(false).SetRetryReads(false).SetMonitor(monitor)
	f.proxiedBundle = b.withProxyOptions(t, opts, func(c *mongostore.Config) {
		c.OpTimeout, c.OutcomeTimeout = mongotest.Timeout, b.cfg.OutcomeTimeout
	})
	cfg.Observe, cfg.PollEvery, cfg.LeaseFor = f.observed.observe, 100*time.Millisecond, time.Hour
	f.stop, f.ended = startRelay(t, newRelay(t, f.store, cfg, func(ctx context.Context, e mongostore.Entry) error {
		if f.delivered <- e; handle != nil {
			return handle(ctx, e)
		}
		return nil
	}))
	mongotest.Receive(t, f.idle)
	return f
}

func (f *handoverFixture) commitLocally(t *testing.T, o *order, ch mongostore.Changes) {
	t.Helper()
	_, err := f.store.Commit(t.Context(), o, ch)
	require.NoError(t, err)
}

// next returns the next event, and whether a commit took its lease.
func (f *handoverFixture) next(t *testing.T) (e mongostore.OutboxEntry, isHandedOver bool) {
	t.Helper()
	e = mongotest.Receive(t, f.delivered).(mongostore.OutboxEntry)
	commands := f.sent.Commands()
	first := slices.IndexFunc(commands, func(c mongotest.Command) bool { return bytes.Contains(c.Body, []byte(e.Token)) })
	return e, isCommit(commands[first].Body)
}

func isCommit(command bson.Raw) bool {
	return bytes.Contains(command, []byte("updated_at")) && command.Index(0).Key() != "find"
}

func (f *handoverFixture) requireNext(t *testing.T, event string, isHandedOver bool) mongostore.OutboxEntry {
	t.Helper()
	e, got := f.next(t)
	require.JSONEq(t, `"`+event+`"`, string(e.Event))
	require.Equal(t, isHandedOver, got, "whether the commit took the lease")
	require.Equal(t, 1, e.Attempt)
	return e
}

// finish stops the relay, and checks that the executions have no lease and no event.
func (f *handoverFixture) finish(t *testing.T, ids ...string) {
	t.Helper()
	f.stop()
	mongotest.Receive(t, f.ended)
	for _, id := range ids {
		doc := f.doc(t, id)
		require.Zero(t, doc.Lookup("lease").Type, "lease of %s", doc)
		require.Empty(t, seqs(t, doc, "outbox"))
	}
	require.Empty(t, f.delivered)
	require.Zero(t, f.observed.countEvents("lease_lost"))
}

// commandsOnExecutions returns the names of the recorded commands on the executions, without polls.
func (f *handoverFixture) commandsOnExecutions() (names []string) {
	for _, c := range f.sent.Commands() {
		collection, _ := c.Body.Index(0).Value().StringValueOK()
		if collection == "executions" && c.Body.Lookup("filter", "due_at").Type == 0 {
			names = append(names, c.Name)
		}
	}
	return names
}

// requireNoHandover commits an event, and checks that the commit has not tried to take the lease.
func (f *handoverFixture) requireNoHandover(t *testing.T, o *order, ch mongostore.Changes) {
	t.Helper()
	f.sent.Reset()
	f.commitLocally(t, o, ch)
	commits := slices.DeleteFunc(f.sent.Commands(), func(c mongotest.Command) bool { return !isCommit(c.Body) })
	require.Len(t, commits, 1)
	require.NotContains(t, string(commits[0].Body), "claimed_at")
}

var handoverTests = tests{
	"FirstCommitNeedsNoClaim": func(t *testing.T, b *bundle) {
		b.cfg.Carry = func(context.Context) map[string]string { return map[string]string{"trace": "t-1"} }
		definitions := make(chan string, 2)
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, func(ctx context.Context, _ mongostore.Entry) error {
			definitions <- mongostore.DefinitionID(ctx)
			return nil
		})
		o := newOrder("o-1")
		res, err := f.store.Commit(t.Context(), o, mongostore.Changes{Emits: []mongostore.Emit{{TargetID: "o-2", Event: "a"}, {Event: "b"}}})
		require.NoError(t, err)
		first, second := f.requireNext(t, "a", true), f.requireNext(t, "b", true)
		f.finish(t, "o-1")

		require.Equal(t, res.OutboxSeqs, []int64{first.Seq, second.Seq})
		require.Equal(t, "o-2", first.TargetID)
		require.Equal(t, map[string]string{"trace": "t-1"}, first.Carried())
		require.Equal(t, o.DefinitionID, <-definitions)
		require.Equal(t, 2, f.observed.countEvents("claimed"))
		commands := f.commandsOnExecutions()
		require.Equal(t, []string{"insert", "update"}, commands[slices.Index(commands, "insert"):])
	},

	"UpdateKeepsItsTimerDue": func(t *testing.T, b *bundle) {
		b.create(t, "o-1")
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		_, err := f.store.Update(t.Context(), "o-1", &order{}, mongostore.UpdateOptions{EventID: "e-1"}, func(ch *mongostore.Changes) error {
			*ch = emit("a")
			ch.Timers = []mongostore.TimerOp{arm("Wait", seconds(b.clock.Now())+5)}
			return nil
		})
		require.NoError(t, err)
		f.requireNext(t, "a", true)
		b.clock.Advance(5 * time.Second)
		require.Equal(t, "Wait", mongotest.Receive(t, f.delivered).(mongostore.Timer).Path)
		f.finish(t, "o-1")
	},

	"HandlerSeesACommitThatFollowsTheHandover": func(t *testing.T, b *bundle) {
		overtaken, totals := make(chan struct{}), make(chan int, 1)
		var f *handoverFixture
		f = startHandoverFixture(t, b, mongostore.RelayConfig{}, func(ctx context.Context, e mongostore.Entry) error {
			<-overtaken
			var o order
			_, err := f.store.Update(ctx, "o-1", &o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
				o.Total, ch.Acks = o.Total+1, []mongostore.Entry{e}
				return nil
			})
			totals <- o.Total
			return err
		})
		o := newOrder("o-1")
		f.commitLocally(t, o, emit("a"))
		o.Total = 100
		b.commit(t, o, mongostore.Changes{})
		close(overtaken)
		f.requireNext(t, "a", true)
		require.Equal(t, 101, mongotest.Receive(t, totals))
		f.finish(t, "o-1")
	},

	"FailedHandlerIsRetried": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{MaxAttempts: 2}, func(context.Context, mongostore.Entry) error {
			return mongostore.RetryAfter(0, errors.New("down"))
		})
		f.commitLocally(t, newOrder("o-1"), emit("a"))
		f.requireNext(t, "a", true)
		second, _ := f.next(t)
		require.Equal(t, 2, second.Attempt)
		f.finish(t, "o-1")
		require.Len(t, b.deadLetters(t, mongostore.DeadLetterOptions{}), 1)
	},

	"OlderEventIsNotOvertaken": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", emit("old"))
		b.set(t, "o-1", d("due_at", seconds(b.clock.Now())+5)) // as by a process whose clock is ahead
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		f.commitLocally(t, o, emit("new"))
		f.requireNext(t, "old", false)
		f.requireNext(t, "new", false)
		f.finish(t, "o-1")
	},

	"LeaseOfAnotherProcessIsKept": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", emit("old"))
		other := b.claimOnly(t)
		require.NoError(t, b.store.Extend(t.Context(), other, time.Minute))
		require.NoError(t, b.store.AckOutbox(t.Context(), other.Outbox[0]))
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		f.commitLocally(t, o, emit("a"))
		f.requireNoHandover(t, o, emit("b")) // the store remembers the miss
		b.clock.Advance(2 * time.Second)
		var loaded order
		require.NoError(t, f.store.Load(t.Context(), "o-1", &loaded))
		require.Equal(t, o, &loaded, "the lease must leave no trace in a loaded value")
		f.requireNoHandover(t, &loaded, emit("c")) // Load has seen the lease
		require.NoError(t, b.store.Complete(t.Context(), other))
		for _, event := range []string{"a", "b", "c"} {
			f.requireNext(t, event, false)
		}
		f.finish(t, "o-1")
	},

	"PausedExecutionIsNotLeased": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		b.set(t, "o-1", d("paused_at", seconds(b.clock.Now())))
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		f.commitLocally(t, o, emit("a"))
		_, err := f.store.Resume(t.Context(), "o-1")
		require.NoError(t, err)
		f.requireNext(t, "a", false)
		f.finish(t, "o-1")
	},

	"DueTimerIsNotStarved": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1", timerChanges(arm("Wait", seconds(b.clock.Now())+5)))
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		resume := f.holdPolls(t)
		b.clock.Advance(5 * time.Second)
		f.commitLocally(t, o, emit("a"))
		resume()
		e := f.requireNext(t, "a", false)
		require.Equal(t, e.Token, mongotest.Receive(t, f.delivered).(mongostore.Timer).Token)
		f.finish(t, "o-1")
	},

	"WorkThatOneLeaseCannotCoverIsClaimed": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		defer f.holdPolls(t)()
		withSpawn, withDueTimer := emit("a"), emit("a")
		withSpawn.Spawns = []mongostore.Spawn{{ChildID: "c-1"}}
		withDueTimer.Timers = []mongostore.TimerOp{arm("Now", seconds(b.clock.Now()))}
		f.requireNoHandover(t, newOrder("many"), emitN(21))
		f.requireNoHandover(t, newOrder("spawn"), withSpawn)
		f.requireNoHandover(t, newOrder("timer"), withDueTimer)
	},

	"RelayGetsOnlyWhatItServes": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{IDRange: mongostore.IDRange{To: "m"}}, nil)
		f.requireNoHandover(t, newOrder("o-1"), emit("outside"))
		f.commitLocally(t, newOrder("a-1"), emit("inside"))
		f.requireNext(t, "inside", true)
		f.finish(t, "a-1")
	},

	"BusyRelayServesOlderWorkFirst": func(t *testing.T, b *bundle) {
		proceed := make(chan struct{})
		f := startHandoverFixture(t, b, mongostore.RelayConfig{Workers: 1}, func(context.Context, mongostore.Entry) error {
			<-proceed
			return nil
		})
		f.commitLocally(t, newOrder("o-1"), emit("a"))
		f.requireNext(t, "a", true)
		f.requireNoHandover(t, newOrder("o-2"), emit("b"))
		close(proceed)
		f.requireNext(t, "b", false)
		f.finish(t, "o-1", "o-2")
	},

	"FullDocumentIsCommittedWithoutTheLease": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB")
		b.cfg.OpTimeout = mongotest.Timeout
		b.store = b.newStore(t, func(*mongostore.Config) {})
		sample := b.create(t, "o-0", emit("a"))
		padding := strings.Repeat("x", 16<<20-len(b.doc(t, "o-0"))-60) // the lease needs over 100 bytes
		require.NoError(t, b.store.Delete(t.Context(), "o-0", sample.Version))
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		defer f.holdPolls(t)()
		f.commitLocally(t, newOrder("o-1"), emit("a"+padding))
		require.Zero(t, b.doc(t, "o-1").Lookup("lease").Type)
		require.NoError(t, b.store.Delete(t.Context(), "o-1", 1))
	},
}

// holdPolls keeps the relay's next poll from the server, and waits until that poll has begun.
func (b *proxiedBundle) holdPolls(t *testing.T) (resume func()) {
	held, release := make(chan struct{}, 100), make(chan struct{})
	b.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if m.Request.Lookup("filter", "due_at", "$lte").Type == 0 {
			return mongotest.Pass
		}
		held <- struct{}{}
		return mongotest.Hold(release)
	})
	mongotest.Receive(t, held)
	return func() { b.proxy.OnRequest(nil); close(release) }
}

var handoverInTransactionTests = tests{
	"AbortedCommitIsNotDelivered": func(t *testing.T, b *bundle) {
		f := startHandoverFixture(t, b, mongostore.RelayConfig{}, nil)
		f.commitLocally(t, newOrder("o-1"), emit("first"))
		f.requireNext(t, "first", true)
		session, err := f.proxiedClient.StartSession()
		require.NoError(t, err)
		defer session.EndSession(t.Context())
		aborted := errors.New("aborted")
		_, err = session.WithTransaction(t.Context(), func(ctx context.Context) (any, error) {
			_, err := f.store.Commit(ctx, newOrder("o-2"), emit("aborted"))
			return nil, errors.Join(err, aborted)
		})
		require.EqualError(t, err, "aborted")
		f.finish(t, "o-1")
	},
}
