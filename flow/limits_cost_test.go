package flow_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/limits"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// isLimitPoll reports whether an engine with limits sends the command periodically, whatever its runs do.
func isLimitPoll(command bson.Raw) bool {
	form := limitCommandForm(command)
	return command.Lookup("filter", "due_at").Type != 0 || form == "list" || strings.HasPrefix(form, "any waiter")
}

// unticketedRunCost is what one run has sent and stored.
type unticketedRunCost struct{ commands, fieldsWhileWaiting, fieldsWhenDone []string }

// measureUnticketedRuns returns a function that executes a further run without a ticket on one engine.
func measureUnticketedRuns(f *fixture, opts flow.Options) func(id string) unticketedRunCost {
	opts.LeaseFor = time.Hour
	e, rec := engineWithRecorder(f, opts)
	var steps stepJournal
	w := registerProcedure(e, "w", inOrder(steps.step("first"), waitFor("go"), steps.step("second")))
	f.drain(e)
	return func(id string) (cost unticketedRunCost) {
		rec.Reset()
		start(f, w, id, 0)
		f.drain(e)
		cost.fieldsWhileWaiting = storedFieldsOfRun(f, id)
		require.NoError(f.t, e.Signal(f.ctx(), id, "go", nil, ""))
		f.drain(e)
		cost.fieldsWhenDone = storedFieldsOfRun(f, id)
		require.NoError(f.t, e.Delete(f.ctx(), id))
		for _, command := range rec.Commands() {
			if !isLimitPoll(command.Body) {
				require.NotContains(f.t, command.Body.String(), "ticket")
				cost.commands = append(cost.commands, commandTarget(command.Body))
			}
		}
		return cost
	}
}

// storedFieldsOfRun returns the names of the fields of a run's document and of its snapshot.
func storedFieldsOfRun(f *fixture, id string) []string {
	var doc, snapshot map[string]any
	require.NoError(f.t, f.client.Database(f.db).Collection("flow_executions").FindOne(f.ctx(), bson.M{"_id": id}).Decode(&doc))
	require.NoError(f.t, json.Unmarshal([]byte(doc["data"].(string)), &snapshot))
	return slices.Concat(slices.Sorted(maps.Keys(doc)), slices.Sorted(maps.Keys(snapshot)))
}

func TestLimitsAddNoCommandAndNoFieldToARunWithoutATicket(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		onPlain := measureUnticketedRuns(f, flow.Options{}) // first, so that it finds no stored limit to serve
		onLimited := measureUnticketedRuns(f, concurrencyOf(1))
		var want, got unticketedRunCost
		// A run that takes over a second is read again.
		for round := 0; round == 0 || round < 10 && !slices.Equal(want.commands, got.commands); round++ {
			want, got = onPlain(fmt.Sprint("plain-", round)), onLimited(fmt.Sprint("limited-", round))
		}
		require.Equal(t, want, got)
		require.Contains(t, got.fieldsWhenDone, "finished_at")
	})
}

func TestLimitsLeaveNoTraceUnlessDeclared(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		rec.IncludeNotifier = true
		w := registerShortJob(e)
		for _, id := range []string{"first", "second"} {
			start(f, w, id, 0)
			f.drain(e)
		}
		var aboutLimits []string
		for _, command := range rec.Commands() {
			if text := strings.ReplaceAll(command.Body.String(), f.db, ""); strings.Contains(text, "limits") || strings.Contains(text, "ticket") {
				aboutLimits = append(aboutLimits, commandTarget(command.Body))
			}
		}
		require.Equal(t, []string{"find flow_counters"}, aboutLimits, "only the marker is read, and only once")

		db := f.client.Database(f.db)
		collections, err := db.ListCollectionNames(f.ctx(), bson.M{"name": bson.M{"$regex": "limits"}})
		require.NoError(t, err)
		require.Empty(t, collections)
		specs, err := db.Collection("flow_executions").Indexes().ListSpecifications(f.ctx())
		require.NoError(t, err)
		for _, spec := range specs {
			require.NotContains(t, spec.KeysDocument.String(), "ticket")
		}
	})
}

func TestLimitCostsAtMostThreeReadsPerPollWhileIdle(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		const pollEvery, polls = 20 * time.Millisecond, 25
		opts := concurrencyOf(1)
		opts.PollEvery = pollEvery
		e, rec := engineWithRecorder(f, opts)
		enqueue(f, registerProcedure(e, "w", new(stepJournal).step("work")), "finished", "", 0)
		f.drain(e)
		require.Zero(t, statsOf(f, e).Holders)

		rec.Reset()
		began := time.Now()
		stop := f.run(e)
		pollUntil(f, "the limit has been polled often", func() bool {
			isOther := func(c mongotest.Command) bool { return limitCommandForm(c.Body) != "any waiter of l" }
			return len(slices.DeleteFunc(rec.Commands(), isOther)) >= polls
		})
		stop()
		periods := int(time.Since(began)/pollEvery) + 1 // a slow machine only lowers the number of polls in that time

		count := 0
		for _, command := range rec.Commands() {
			if target := commandTarget(command.Body); limitCommandForm(command.Body) != "" || strings.HasSuffix(target, limitsCollection) {
				require.Contains(t, []string{"find", "listIndexes"}, command.Name, "%s", command.Body)
				count++
			}
		}
		t.Logf("%d commands for the limit in %d periods", count, periods)
		require.LessOrEqual(t, count, 3*periods+5, "a few are sent only at the start")
	})
}

// The tests below cover runs that wait for an operator: paused, dead-lettered and failed ones.

// runIdler makes a run that has a pending event idle, and lets it continue.
type runIdler struct {
	stop, resume func(f *fixture, e *flow.Engine, id string)
}

var pausingIdler = runIdler{
	stop: func(f *fixture, e *flow.Engine, id string) {
		_, err := e.Store().Pause(f.ctx(), id)
		require.NoError(f.t, err)
	},
	resume: func(f *fixture, e *flow.Engine, id string) {
		_, err := e.Store().Resume(f.ctx(), id)
		require.NoError(f.t, err)
	},
}

var buryingIdler = runIdler{
	stop: func(f *fixture, e *flow.Engine, id string) {
		stored, err := e.Store().Inspect(f.ctx(), id)
		require.NoError(f.t, err)
		require.Len(f.t, stored.Outbox, 1)
		require.NoError(f.t, e.Store().Bury(f.ctx(), stored.Outbox[0], errors.New("poison")))
	},
	resume: func(f *fixture, e *flow.Engine, id string) { require.NoError(f.t, e.Resume(f.ctx(), id)) },
}

func withEachRunIdler(t *testing.T, test func(t *testing.T, f *fixture, idler runIdler)) {
	t.Helper()
	for name, idler := range map[string]runIdler{"Paused": pausingIdler, "DeadLettered": buryingIdler} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) { test(t, f, idler) })
		})
	}
}

// registerTwoLimitedSteps registers a workflow with the steps "first" and "second". during is called in the run "a".
func registerTwoLimitedSteps(e *flow.Engine, steps *stepJournal, during ...func()) *flow.Workflow[int, int] {
	return registerProcedure(e, "job", func(c *flow.Context) error {
		var hooks []func()
		if c.RunID() == "a" {
			hooks = during
		}
		if err := steps.doLimited(c, "first", hooks...); err != nil {
			return err
		}
		return steps.doLimited(c, "second")
	})
}

// freezeInStepSlot starts the run "a" of registerTwoLimitedSteps unless it exists, and lets a new process freeze in its
// first step. The lease has then expired by f.clock. isFrozen is false if the run was not due.
func freezeInStepSlot(f *fixture, steps *stepJournal) (p *freezingProcess, isFrozen bool) {
	opts := concurrencyOf(1)
	opts.Workers, opts.LeaseFor = 1, freezingLease
	p = newFreezingProcess(f)
	p.Engine = f.engineOn(f.client, mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now())}, opts)
	start(f, registerTwoLimitedSteps(p.Engine, steps, p.freeze), "a", 0)
	return p, p.drainUntilFrozen(1)
}

func TestLimitNeverChoosesAPausedQueuedRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b", "c")
		pausingIdler.stop(f, e, "a")
		f.drain(e)
		require.Equal(t, []string{"b"}, begun.all())
		require.Equal(t, 1, statsOf(f, e).Waiting)

		pausingIdler.resume(f, e, "a")
		finishGatedHolder(f, e, "b")
		require.Equal(t, []string{"b", "a"}, begun.all(), "the run has kept its place")
	})
}

func TestLimitNeverChoosesTheStepOfAnIdleRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachRunIdler(t, func(t *testing.T, f *fixture, idler runIdler) {
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		w := registerProcedure(e, "job", inParallel(func(c *flow.Context) error { return steps.doLimited(c, "work") }, waitFor("go")))
		start(f, w, "a", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "a", "go", nil, ""))
		idler.stop(f, e, "a")
		before := f.describe(e, "a").Summary.Version

		setConcurrency(f, e, 1)
		start(f, w, "b", 0)
		f.drain(e)
		require.Equal(t, []string{"b work"}, steps.all())
		require.Equal(t, before, f.describe(e, "a").Summary.Version, "the run was admitted")

		idler.resume(f, e, "a")
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
	})
}

func TestLimitLeavesAnIdleRunItsOwnSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachRunIdler(t, func(t *testing.T, f *fixture, idler runIdler) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b")
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "a", "go", nil, ""))
		idler.stop(f, e, "a")
		f.drain(e)
		requireWaitsFor(f, e, "b", "limit l")

		idler.resume(f, e, "a")
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
		require.Equal(t, []string{"a", "b"}, begun.all())
	})
}

func TestLimitTakesTheStepSlotOfAnIdleRunWithoutLettingCancelSkipTheStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withEachRunIdler(t, func(t *testing.T, f *fixture, idler runIdler) {
		var steps stepJournal
		_, isFrozen := freezeInStepSlot(f, &steps)
		require.True(t, isFrozen)
		e := f.engine(concurrencyOf(1))
		start(f, registerTwoLimitedSteps(e, &steps), "b", 0)
		idler.stop(f, e, "a")
		f.drain(e)
		require.Equal(t, []string{"a first", "b first", "b second"}, steps.all())

		setConcurrency(f, e, -1)
		require.NoError(t, e.Cancel(f.ctx(), "a"))
		idler.resume(f, e, "a")
		f.drain(e)
		requireWaitsFor(f, e, "a", "limit l")

		setConcurrency(f, e, 1)
		f.drain(e)
		f.requireStatus(e, "a", "CANCELLED")
		require.Equal(t, []string{"a first", "b first", "b second", "a first"}, steps.all())
		require.Zero(t, statsOf(f, e).Holders)
	})
}

func TestLimitIsNotShrunkByARunThatKeepsCrashing(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		for crashes, isFrozen := 0, true; isFrozen; crashes++ {
			require.Less(t, crashes, 20)
			_, isFrozen = freezeInStepSlot(f, new(stepJournal))
		}
		var steps stepJournal
		e := f.engine(concurrencyOf(1))
		start(f, registerTwoLimitedSteps(e, &steps), "b", 0)
		f.drain(e)
		require.NotEmpty(t, f.describe(e, "a").DeadLetter)
		require.Equal(t, []string{"b first", "b second"}, steps.all())

		require.NoError(t, e.Resume(f.ctx(), "a"))
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
	})
}

func TestLimitLeavesAPausedRunTheSlotOfItsRunningStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		later := mongostoretest.NewClock(f.clock.Now().Add(time.Minute)) // so that the frozen engine cannot claim b ahead
		e := f.engineOn(f.client, mongostore.Config{Clock: later}, concurrencyOf(1))
		p, _ := freezeInStepSlot(f, &steps) // by the clock of e, its lease is live
		pausingIdler.stop(f, e, "a")
		start(f, registerTwoLimitedSteps(e, &steps), "b", 0)
		f.drain(e)
		requireWaitsFor(f, e, "b", "limit l")

		p.thaw()
		f.drain(e)
		f.requireStatus(e, "b", "DONE")
	})
}

func TestLimitLeavesTheSlotToARunThatIsClaimedDuringThePass(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		freezeInStepSlot(f, &steps)
		stall := mongotest.NewStall()
		monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
			if commandTarget(e.Command) == "update flow_executions" && bytes.Contains(e.Command, []byte("may_have_begun")) {
				stall.BlockOnce(t)
			}
		}}
		clock := mongostoretest.NewClock(f.clock.Now())
		cfg := mongostore.Config{Clock: clock, OpTimeout: mongotest.Timeout}
		e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(monitor)), cfg, concurrencyOf(1))
		w := registerTwoLimitedSteps(e, &steps)
		pausingIdler.stop(f, e, "a")
		setConcurrency(f, e, 1) // asks for a pass
		drained := f.drainAside(e)
		select {
		case <-stall.Blocked:
		case <-drained:
			require.FailNow(t, "no pass has tried to take the slot")
		}

		pausingIdler.resume(f, e, "a")
		successor, isFrozen := freezeInStepSlot(f, &steps)
		require.True(t, isFrozen)
		tickets := snapshotFields(f, e, "a")["tickets"]
		close(stall.Resume)
		f.awaitClosed(drained)
		clock.Advance(time.Minute) // so that the successor cannot claim b ahead
		start(f, w, "b", 0)
		f.drain(e)
		require.Equal(t, tickets, snapshotFields(f, e, "a")["tickets"])
		requireWaitsFor(f, e, "b", "limit l")

		successor.thaw()
		f.drain(e)
		f.requireStatus(e, "a", "DONE")
		f.requireStatus(e, "b", "DONE")
	})
}

// limitedOutage has workflows whose step "call" fails for good until isOver is set.
type limitedOutage struct {
	stepJournal
	isOver atomic.Bool
}

func (o *limitedOutage) callService(c *flow.Context) error {
	return flow.Do(c, "call", func(context.Context) error {
		if o.add(c.RunID()); !o.isOver.Load() {
			return mongostore.Permanent(errors.New("unavailable"))
		}
		return nil
	})
}

func TestLimitMakesResumedRunsWaitBehindTheBacklog(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var outage limitedOutage
		e := f.engine(concurrencyOf(1))
		w := registerProcedure(e, "job", inOrder(outage.callService, waitFor("go")))
		enqueueInOrder(f, w, "a", "b")
		f.drain(e)
		outage.isOver.Store(true)
		enqueueInOrder(f, w, "c", "d")
		f.drain(e)

		for _, id := range []string{"b", "a", "b"} { // a second Resume changes nothing
			require.NoError(t, e.Resume(f.ctx(), id))
			f.drain(e)
			requireWaitsFor(f, e, id, "limit l")
		}
		want := []string{"a", "b", "c", "d", "b", "a"}
		for i := 2; i < len(want); i++ {
			require.Equal(t, want[:i+1], outage.all())
			finishGatedHolder(f, e, want[i])
		}
	})
}

func TestLimitKeepsFailedChildrenClosedUntilTheirParentHasItsSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, resumed := range map[string]string{"ResumeParent": "run", "ResumeChild": "run/child/child"} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				var outage limitedOutage
				e := f.engine(concurrencyOf(1))
				leaf := startUnderTicketedAncestor(f, e, e, 2, outage.callService)
				f.drain(e)
				f.requireStatus(e, "run", "FAILED")
				outage.isOver.Store(true)

				setConcurrency(f, e, -1)
				for range 2 {
					require.NoError(t, e.Resume(f.ctx(), resumed))
					f.drain(e)
				}
				requireWaitsFor(f, e, "run", "limit l key of the run", "retry-child 1 run/child")
				f.requireStatus(e, "run/child", "FAILED")
				f.requireStatus(e, leaf, "FAILED")

				setConcurrency(f, e, 1)
				f.drain(e)
				f.requireStatus(e, "run", "DONE")
				require.Equal(t, []string{leaf, leaf}, outage.all())
			})
		})
	}
}

func TestLimitLetsAResumedRunCompensateIfItIsCancelledInTheQueue(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var outage limitedOutage
		e := f.engine(concurrencyOf(1))
		enqueueInOrder(f, registerProcedure(e, "job", func(c *flow.Context) error {
			err := inOrder(outage.step("reserve"), outage.callService)(c)
			if errors.Is(err, flow.ErrCancelled) {
				return errors.Join(err, outage.do(c, "release"))
			}
			return err
		}), "a")
		f.drain(e)
		setConcurrency(f, e, -1)
		require.NoError(t, e.Resume(f.ctx(), "a"))

		require.NoError(t, e.Cancel(f.ctx(), "a"))
		f.drain(e)
		requireWaitsFor(f, e, "a", "limit l")

		setConcurrency(f, e, 1)
		f.drain(e)
		f.requireStatus(e, "a", "CANCELLED")
		require.Equal(t, []string{"reserve", "a", "release"}, outage.all())
	})
}

func TestLimitLosesNoSlotToARunThatIsStoredAsDueWithoutOne(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(concurrencyOf(1))
		setConcurrency(f, e, -1)
		enqueueInOrder(f, registerGatedHolder(e, &begun), "a", "b")
		setFieldsOfQueuedRun(f, "a", bson.M{"active_path": "other"}) // Cancel then wakes the run
		require.NoError(t, e.Cancel(f.ctx(), "a"))
		f.requireStatus(e, "a", "RUNNING")

		f.drain(e)

		f.requireStatus(e, "a", "CANCELLED")
		requireWaitsFor(f, e, "b", "limit l")
		setConcurrency(f, e, 1)
		f.drain(e)
		finishGatedHolder(f, e, "b")
	})
}

// The tests below cover nudges and large numbers of runs.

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
				set.Nudge("l") // as for another run, so that a pass comes before the commit
				require.NoError(t, set.Flush(f.ctx()))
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

// These tests begin with a large limit that is stored in one document, so they also cover its split.

func dailyRate(n int) flow.Quota { return flow.Quota{Rate: n, Per: 24 * time.Hour} }

func limitDocuments(f *fixture) *mongo.Collection {
	return f.client.Database(f.db).Collection(limitsCollection)
}

// setLimitMember replaces a member of the snapshot of the limit "l".
func setLimitMember(f *fixture, name string, value any) {
	var doc struct{ Data string }
	require.NoError(f.t, limitDocuments(f).FindOne(f.ctx(), bson.M{"_id": "l"}).Decode(&doc))
	var members map[string]any
	require.NoError(f.t, json.Unmarshal([]byte(doc.Data), &members))
	members[name] = value
	data, err := json.Marshal(members)
	require.NoError(f.t, err)
	_, err = limitDocuments(f).UpdateByID(f.ctx(), "l", bson.M{"$set": bson.M{"data": string(data), "status": "BUSY"}})
	require.NoError(f.t, err)
}

// giveUsersOneStart records a start for each of the keys user-0, user-1 and so on.
func giveUsersOneStart(f *fixture, n int) {
	starts := map[string][][2]int64{}
	for i := range n {
		starts[fmt.Sprint("user-", i)] = [][2]int64{{f.clock.Now().UnixMilli(), 1}}
	}
	setLimitMember(f, "key_starts", starts)
}

// insertRunsOfUsers inserts the fields that a pass reads, for one suspended run of each user. It returns their entries as holders.
func insertRunsOfUsers(f *fixture, n int, state string) (holders []bson.M) {
	var runs []bson.M
	for i := range n {
		id := fmt.Sprint("user-", i)
		t := runformat.IssuedTicket{ID: limits.NewTicketID(f.clock.Now()), Ticket: runformat.Ticket{Limit: "l", Key: id}, State: state}
		runs = append(runs, bson.M{"_id": id, "version": 1, "status": "WAITING", "tickets": bson.Raw(limits.Field([]runformat.IssuedTicket{t}))})
		holders = append(holders, bson.M{"ticket": t.ID, "run": id, "key": id, "version": 1})
	}
	_, err := f.client.Database(f.db).Collection("flow_executions").InsertMany(f.ctx(), runs)
	require.NoError(f.t, err)
	return holders
}

func TestLimitServesMoreThan10000RatedKeys(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{PerKey: dailyRate(2)}))
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		giveUsersOneStart(f, 10_000)
		enqueue(f, w, "new", "user-10000", 0)
		enqueue(f, w, "second", "user-7", 0)
		enqueue(f, w, "third", "user-7", 0)
		f.drain(e)
		require.ElementsMatch(t, []string{"new", "second"}, begun.all())
		f.clock.RunFor(t, 23*time.Hour, e)
		requireWaitsFor(f, e, "third", "limit l user-7")
		f.clock.RunFor(t, 2*time.Hour, e)
		require.Contains(t, begun.all(), "third")
	})
}

func TestLimitServesAKeyBehind10000FullKeysThatWait(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e, rec := engineWithRecorder(f, limitOf(flow.Limit{PerKey: dailyRate(1)}))
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		giveUsersOneStart(f, 10_000)
		insertRunsOfUsers(f, 10_000, runformat.TicketWaiting)
		for _, id := range []string{"y", "z"} {
			rec.Reset()
			enqueue(f, w, id, id, 0)
			f.drain(e)
			require.Contains(t, begun.all(), id)
		}
		for _, read := range commandsTo(rec, "aggregate "+limitsCollection) {
			require.NotContains(t, read.String(), "user-", "the engine must remember the full keys")
		}
	})
}

func TestLimitServesMoreThan10000Holders(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	withLimits(t, func(t *testing.T, f *fixture) {
		var begun stepJournal
		e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 1}}))
		w := registerSlotHolder(e, &begun)
		f.drain(e)
		setLimitMember(f, "holders", insertRunsOfUsers(f, 10_000, runformat.TicketAdmitted))
		enqueue(f, w, "new", "user-10000", 0)
		enqueue(f, w, "second", "user-7", 0)
		f.drain(e)
		require.Equal(t, []string{"new"}, begun.all())
		require.Equal(t, 10_001, statsOf(f, e).Holders)
	})
}

func TestLimitMovesAtMostTwiceTheBytesForTenTimesTheHolders(t *testing.T) {
	mongotest.SkipIfShort(t, "stores many documents")
	t.Parallel()
	measure := func(holders int) int64 {
		f := newLimitsFixture(t, mongotest.AnyServer(t))
		var bytes atomic.Int64
		client := f.server.Client(t, options.Client().SetMonitor(&event.CommandMonitor{
			Started:   func(_ context.Context, e *event.CommandStartedEvent) { bytes.Add(int64(len(e.Command))) },
			Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { bytes.Add(int64(len(e.Reply))) },
		}))
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, concurrencyOf(holders+1))
		w := registerProcedure(e, "job", func(*flow.Context) error { return nil })
		f.drain(e)
		setLimitMember(f, "holders", insertRunsOfUsers(f, holders, runformat.TicketAdmitted))
		f.drain(e)
		bytes.Store(0)
		for i := range 5 {
			f.clock.Advance(time.Minute) // include the periodic work
			enqueue(f, w, fmt.Sprint(i), "", 0)
			f.drain(e)
			f.requireStatus(e, fmt.Sprint(i), "DONE")
		}
		return bytes.Load()
	}
	require.LessOrEqual(t, measure(2000), 2*measure(200))
}

func TestLimitForgetsNoStartWhenAQuotaChanges(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	for name, override := range map[string]flow.Quota{"stop": {Concurrency: -1}, "no rate": {}, "short": {Rate: 1, Per: time.Second}} {
		for key, limit := range map[string]flow.Limit{"": {Total: dailyRate(1)}, "k": {PerKey: dailyRate(1)}} {
			t.Run(name+" "+key, func(t *testing.T) {
				withLimits(t, func(t *testing.T, f *fixture) {
					e := f.engine(limitOf(limit))
					w := registerSlotHolder(e, new(stepJournal))
					enqueue(f, w, "first", "k", 0)
					f.drain(e)
					f.clock.Advance(time.Hour)
					require.NoError(t, e.SetQuota(f.ctx(), "l", key, &override))
					f.drain(e)
					require.NoError(t, e.SetQuota(f.ctx(), "l", key, nil))
					enqueue(f, w, "second", "k", 0)
					f.clock.RunFor(t, 22*time.Hour, e)
					requireWaitsFor(f, e, "second", "limit l k")
					f.clock.RunFor(t, 2*time.Hour, e)
					requireWaitsFor(f, e, "second", "signal end#1")
				})
			})
		}
	}
}
