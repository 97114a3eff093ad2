package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestLostLeaseEndsTheStepsContextButKeepsItsResult(t *testing.T) {
	mongotest.SkipIfShort(t, "waits for a renewal")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(e *flow.Engine, charge func(context.Context) (string, error)) *flow.Workflow[int, string] {
			return flow.Register(e, "w", func(c *flow.Context, _ int) (string, error) {
				receipt, err := flow.Step(c, "charge", charge)
				return receipt, errors.Join(err, steps.do(c, "ship"))
			})
		}
		stoppedClock := mongostoretest.NewClock(f.clock.Now())
		old := f.engineOn(f.client, mongostore.Config{Clock: stoppedClock}, flow.Options{LeaseFor: 12 * time.Second})
		e := f.engine(flow.Options{})
		run := start(f, deploy(e, func(context.Context) (string, error) { return "charged twice", nil }), "r", 0)
		deploy(old, func(ctx context.Context) (string, error) {
			f.clock.Advance(time.Minute)
			leases, err := e.Store().Claim(f.ctx(), mongostore.ClaimOptions{})
			assert.NoError(t, err) //nolint:testifylint // not in the test's goroutine
			assert.Len(t, leases, 1)
			awaitClosed(f, ctx.Done())
			assert.ErrorIs(t, context.Cause(ctx), mongostore.ErrLeaseLost)
			return "late receipt", nil
		})

		f.drain(old)
		require.Equal(t, []string{"step charge: result"}, f.checkpoints(e, "r"))
		require.Empty(t, steps.all())
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, "late receipt", result(f, run))
	})
}

func TestFormerLeaseHolderUsesTheFirstResultAndCannotCommit(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var seen stepJournal
		old, current := newFreezingProcess(f), f.engine(flow.Options{})
		start(f, registerProcedure(old.Engine, "w", func(c *flow.Context) error {
			return flow.Parallel(c, func(c *flow.Context) error { // a branch holds no result, so its step waits for the insert
				got, _ := flow.Step(c, "draw", func(context.Context) (string, error) { old.freeze(); return "old", nil })
				seen.add(got)
				return errors.New("the former holder has committed")
			})
		}), "r", 0)
		require.True(t, old.drainUntilFrozen(1))
		registerProcedure(current, "w", func(c *flow.Context) error {
			_, err := flow.Step(c, "draw", func(context.Context) (string, error) { return "new", nil })
			old.thaw() // while the run still has the version that the former holder loaded
			return err
		})

		f.drain(current)

		require.Equal(t, []string{"new"}, seen.all())
		f.requireStatus(current, "r", "DONE")
	})
}

// outlastLeases advances the clock by eight leases, each time after a renewal, and lets rival look for work. It
// returns false if ctx ends first.
func outlastLeases(ctx context.Context, f *fixture, rival *flow.Engine, id string, lease time.Duration) bool {
	for range 10 {
		now := f.clock.Advance(lease * 8 / 10)
		_, err := rival.Drain(f.ctx())
		assert.NoError(f.t, err) //nolint:testifylint // not in the test's goroutine
		for isRenewed := false; !isRenewed; time.Sleep(lease / 20) {
			stored, err := rival.Store().Inspect(ctx, id)
			if err != nil {
				return false
			}
			isRenewed = stored.LeasedUntil.Sub(now) > lease*9/10
		}
	}
	return true
}

func TestStepThatOutlastsEightLeasesIsBegunOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		// Renewals run in real time, so a slow machine loses a short lease and needs a longer one.
		for lease, wasRenewed := 200*time.Millisecond, false; !wasRenewed; lease *= 2 {
			require.Less(t, lease, time.Minute, "no lease was renewed")
			var begun atomic.Int32
			id, e, rival := lease.String(), f.engine(flow.Options{LeaseFor: lease}), f.engine(flow.Options{})
			slow := func(c *flow.Context, _ int) (bool, error) {
				return flow.Step(c, "slow", func(ctx context.Context) (bool, error) {
					return begun.Add(1) == 1 && outlastLeases(ctx, f, rival, id, lease), nil
				})
			}
			flow.Register(rival, "w", slow)
			run := start(f, flow.Register(e, "w", slow), id, 0)
			f.drain(e)
			f.clock.RunUntilIdle(t, rival)

			wasRenewed = result(f, run)
			require.EqualValues(t, 1, begun.Load())
		}
	})
}

func TestLostReplyOfACheckpointDoesNotRepeatItsStep(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var replies atomic.Int32
		e, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "insert flow_checkpoints" && replies.Add(1) <= 2 { // the driver retries once
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return errors.Join(steps.do(c, "charge", cancelAndAge(f, e, "r")), steps.do(c, "ship"))
		}), "r", 0)
		mongotest.DrainDespiteCut(t, e.Drain)

		require.Equal(t, 2, proxy.Replies().Cut)
		require.Equal(t, []string{"charge"}, steps.all())
		// Only an activation that recognizes the checkpoint as its own may cancel the next step.
		require.Equal(t, []string{"step charge: result", "step ship: cancelled"}, f.checkpoints(e, "r"))
	})
}

func TestLostReplyOfABatchOfCheckpointsRepeatsNoStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var batches atomic.Int32
		e, proxy := engineBehindProxy(f, flow.Options{})
		proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "insert flow_checkpoints" && m.Reply.Lookup("n").AsInt64() > 1 && batches.Add(1) <= 2 {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		var calls sync.Map
		wide := registerProcedure(e, "wide", func(c *flow.Context) error {
			return flow.ForEach(c, make([]int, 40), 40, func(c *flow.Context, i, _ int) error {
				got, err := flow.Step(c, fmt.Sprint(i), func(ctx context.Context) (int, error) {
					_, isRepeated := calls.Swap(flow.IdempotencyKey(ctx), true)
					assert.False(t, isRepeated)
					return i, nil
				})
				assert.Equal(t, i, got)
				return err
			})
		})
		for round := 0; proxy.Replies().Cut == 0; round++ {
			require.Less(t, round, 20, "no insert had two checkpoints")
			id := fmt.Sprint(round)
			start(f, wide, id, 0)
			f.clock.RunUntilIdle(t, e)

			f.requireStatus(e, id, "DONE")
			require.Len(t, f.checkpoints(e, id), 40)
		}
	})
}

// Cancel relies on the store of a queue to count every attempt of an event.

// bareExecution stands for a run in tests that call a queue's store without an engine.
type bareExecution struct{ mongostore.Header }

// Resume replaces a failed child's notification in this way. A long lease records the entry whose attempts it counts.
func TestAttemptCountsAfterAnotherCallerHasReplacedTheLeasedEvent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		store, exe := f.engine(flow.Options{}).Store(), &bareExecution{mongostore.Header{ID: "r"}}
		emit := func(event string, acks ...mongostore.Entry) error {
			_, err := store.Commit(f.ctx(), exe, mongostore.Changes{Emits: []mongostore.Emit{{Event: event}}, Acks: acks})
			return err
		}
		require.NoError(t, emit("first"))
		hang, isHanging, _ := newGate(f)
		relay, err := store.NewRelay(mongostore.Handlers{
			Outbox: func(_ context.Context, event mongostore.OutboxEntry) error {
				if string(event.Event) != `"first"` {
					hang()
					return nil
				}
				event.Token = ""
				return emit("second", event)
			},
			Timer: func(context.Context, mongostore.Timer) error { return nil },
		}, mongostore.RelayConfig{LeaseFor: time.Hour, Workers: 1, StopTimeout: time.Millisecond})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(f.ctx())
		stopped := make(chan struct{})
		go func() { defer close(stopped); assert.NoError(t, relay.Run(ctx)) }()
		t.Cleanup(func() { stop(); <-stopped })
		f.awaitClosed(isHanging)

		later := f.engineOn(f.client, mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now().Add(2 * time.Hour))}, flow.Options{})
		leases, err := later.Store().Claim(f.ctx(), mongostore.ClaimOptions{})

		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Equal(t, 2, leases[0].Attempt)
	})
}

// The shutdown may begin after the activation has failed, so the error alone must decide whether the attempt counts.
func TestAttemptCountsDuringAShutdownIfItsErrorSaysSo(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		store := f.engine(flow.Options{}).Store()
		_, err := store.Commit(f.ctx(), &bareExecution{mongostore.Header{ID: "r"}}, mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(f.ctx())
		defer stop()
		relay, err := store.NewRelay(mongostore.Handlers{
			Outbox: func(ctx context.Context, _ mongostore.OutboxEntry) error {
				stop()
				<-ctx.Done()
				return runner.Counted(errors.New("failed"))
			},
			Timer: func(context.Context, mongostore.Timer) error { return nil },
		}, mongostore.RelayConfig{StopTimeout: time.Millisecond})
		require.NoError(t, err)
		require.NoError(t, relay.Run(ctx))

		f.clock.Advance(time.Hour)
		leases, err := store.Claim(f.ctx(), mongostore.ClaimOptions{})

		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Equal(t, 2, leases[0].Attempt)
	})
}

func TestAttemptCountsIfAnActivationFailsBeforeAnyShutdown(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		claim := func() mongostore.OutboxEntry {
			leases, err := e.Store().Claim(f.ctx(), mongostore.ClaimOptions{})
			require.NoError(t, err)
			require.Len(t, leases, 1)
			return leases[0].Outbox[0]
		}
		start(f, registerProcedure(e, "w", func(*flow.Context) error { return nil }), "r", 0)
		expired := claim()
		f.clock.Advance(time.Hour)
		claim()

		err := internalsOf(e).Activate(f.ctx(), expired)

		require.ErrorIs(t, err, mongostore.ErrLeaseLost)
		require.True(t, runner.IsCounted(err))
	})
}

func TestRunIsExecutedWhateverTheMarkOfItsEventHolds(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		marks := map[string]any{"true": true, "false": false, "null": nil}
		for id, mark := range marks {
			start(f, w, id, 0)
			update := bson.M{"$set": bson.M{"outbox.0.buried": mark}}
			_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), id, update)
			require.NoError(t, err)
		}

		other := f.engine(flow.Options{})
		registerProcedure(other, "w", func(*flow.Context) error { return nil })
		f.drain(other)

		for id := range marks {
			f.requireStatus(e, id, "DONE")
		}
	})
}

// freezingProcess is an engine that stops in the middle of a step, which other engines cannot tell from a crash.
// Its clock stands still, so it claims no later work, and its lease is too long to be renewed during a test.
type freezingProcess struct {
	*flow.Engine
	f                       *fixture
	frozen, thawed, drained chan struct{}
	thaw                    func() // lets the frozen steps return, and waits for the engine
}

const freezingLease = time.Hour

func newFreezingProcess(f *fixture) *freezingProcess { return newFreezingProcessOn(f, f.client, 64) }

func newFreezingProcessOn(f *fixture, client *mongo.Client, workers int) *freezingProcess {
	return newFreezingProcessWith(f, client, flow.Options{Workers: workers})
}

func newFreezingProcessWith(f *fixture, client *mongo.Client, opts flow.Options) *freezingProcess {
	opts.LeaseFor = freezingLease
	e := f.engineOn(client, mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now())}, opts)
	p := &freezingProcess{Engine: e, f: f, frozen: make(chan struct{}, 100), thawed: make(chan struct{}), drained: make(chan struct{})}
	p.thaw = sync.OnceFunc(func() { close(p.thawed); <-p.drained })
	return p
}

// freeze is called by a step.
func (p *freezingProcess) freeze() {
	p.frozen <- struct{}{}
	<-p.thawed
}

// drainUntilFrozen waits for that many steps to freeze, and lets their leases expire. It returns false if the
// engine runs out of work first.
func (p *freezingProcess) drainUntilFrozen(steps int) bool {
	ctx, cancel := context.WithCancel(p.f.ctx())
	go func() {
		defer close(p.drained)
		if _, err := p.Drain(ctx); ctx.Err() == nil {
			assert.NoError(p.f.t, err)
		}
	}()
	p.f.t.Cleanup(func() { cancel(); p.thaw() })
	for range steps {
		select {
		case <-p.frozen:
		case <-p.drained:
			return false
		case <-ctx.Done():
			require.FailNow(p.f.t, "too few steps have begun")
		}
	}
	p.f.clock.Advance(freezingLease + time.Second)
	return true
}

func TestCrashesWithProgressNeverDeadLetterARun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		count := 30
		var steps stepJournal
		var want []string
		for crash := 0; crash <= count; crash++ {
			p := newFreezingProcess(f)
			start(f, registerProcedure(p.Engine, "long", func(c *flow.Context) (err error) {
				for i := range count {
					err = errors.Join(err, steps.do(c, fmt.Sprint(i), func() {
						if i == crash {
							p.freeze()
						}
					}))
				}
				return err
			}), "r", 0)
			require.Equal(t, crash < count, p.drainUntilFrozen(1), "process %d: %+v", crash, f.describe(p.Engine, "r").DeadLetter)
			if crash < count {
				want = append(want, fmt.Sprint(crash), fmt.Sprint(crash))
			}
		}

		f.requireStatus(f.engine(flow.Options{}), "r", "DONE")
		require.Equal(t, want, steps.all())
	})
}

// crashUntilDeadLettered starts a run of the workflow "poison", and returns how many processes it crashed.
func crashUntilDeadLettered(f *fixture, id string) (crashes int) {
	for ; crashes < 20; crashes++ {
		p := newFreezingProcess(f)
		start(f, registerProcedure(p.Engine, "poison", func(c *flow.Context) error { return new(stepJournal).do(c, "parse", p.freeze) }), id, 0)
		if !p.drainUntilFrozen(1) {
			break
		}
	}
	return crashes
}

func TestResumeContinuesARunThatTenCrashesDeadLettered(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		require.InDelta(t, 11, crashUntilDeadLettered(f, "r"), 1, "a relay may need two more crashes to find the cause")
		var steps stepJournal
		e := f.engine(flow.Options{})
		registerProcedure(e, "poison", func(c *flow.Context) error { return steps.do(c, "parse") })
		f.clock.RunFor(t, 24*time.Hour, e)
		require.Equal(t, "attempts exhausted", f.describe(e, "r").DeadLetter)
		require.Empty(t, steps.all())

		require.NoError(t, e.Resume(t.Context(), "r"))
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.Empty(t, f.describe(e, "r").DeadLetter)
		require.Equal(t, []string{"parse"}, steps.all())
	})
}

func TestTerminateLetsADeadLetteredRunExpire(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		crashUntilDeadLettered(f, "r")
		e := f.engine(flow.Options{Retention: time.Hour})
		require.NotEmpty(t, f.describe(e, "r").DeadLetter)

		require.NoError(t, e.Terminate(t.Context(), "r", "poison"))

		f.requireStatus(e, "r", "FAILED")
		require.Empty(t, f.describe(e, "r").DeadLetter)
		f.clock.Advance(2 * time.Hour)
		f.drain(e)
		_, err := e.Describe(t.Context(), "r")
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	})
}

// engineBeforeFailover returns an engine whose majority reads, once the primary has changed, show the empty database.
func (f *fixture) engineBeforeFailover() (*flow.Engine, *mongotest.Proxy, *mongotest.StaleReads) {
	mongotest.SkipIfShort(f.t, "is a variant of a test of the store")
	proxy := mongotest.NewProxy(f.t, f.server.Addr(f.t))
	stale := mongotest.NewStaleReads(f.t, f.client)
	proxy.OnRequest(stale.Serve)
	client := mongotest.Connect(f.t, proxy.URI(), mongotest.Through(proxy))
	return f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{}), proxy, stale
}

// An engine that took the run for deleted would acknowledge its wake event, and nothing would ever continue the run.
func TestRunThatANewPrimaryDoesNotShowYetContinues(t *testing.T) {
	t.Parallel()
	for name, hasChanged := range map[string]bool{"Unchanged": false, "Signalled": true} {
		t.Run(name, func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e, _, stale := f.engineBeforeFailover()
				other := f.engine(flow.Options{})
				calls := 0
				w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
					if hasChanged {
						f.expectNoError(other.Signal(f.ctx(), "run", "news", 1, ""))
					}
					f.clock.Advance(2 * time.Second) // so that the step reads the run again
					stale.FailOver()
					return 0, flow.Do(c, "step", func(context.Context) error { calls++; return nil })
				})
				start(f, w, "run", 0)

				f.drain(e)

				f.requireStatus(other, "run", "DONE")
				require.Equal(t, 1, calls)
			})
		})
	}
}

func TestFailedPurgeKeepsTheCheckpointsOfARunThatANewPrimaryDoesNotShowYet(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, proxy, stale := f.engineBeforeFailover()
		w := flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
			return 0, flow.Do(c, "step", func(context.Context) error { return nil })
		})
		start(f, w, "run", 0)
		f.drain(e)
		stale.FailOverAfter(proxy, "delete", mongotest.Reject(8000), mongotest.Pass)

		_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Now().Add(time.Hour)})

		require.Error(t, err)
		require.Len(t, f.checkpoints(f.engine(flow.Options{}), "run"), 1)
	})
}

// idleEngine is an engine behind a proxy, to which Start and Signal hand their runs once runUntilIdle has returned.
type idleEngine struct {
	*flow.Engine
	f     *fixture
	proxy *mongotest.Proxy
	sent  mongotest.Commands
	log   mongotest.LogBuffer
	idle  chan struct{}
}

func newIdleEngine(f *fixture) *idleEngine {
	e := &idleEngine{f: f, proxy: mongotest.NewProxy(f.t, f.server.Addr(f.t)), idle: make(chan struct{})}
	monitor, foundNothing := e.sent.Monitor(), sync.OnceFunc(func() { close(e.idle) })
	record := monitor.Started
	monitor.Started = func(ctx context.Context, c *event.CommandStartedEvent) {
		if record(ctx, c); c.Command.Lookup("filter", "due_at", "$gt").Type != 0 {
			foundNothing()
		}
	}
	client := mongotest.Connect(f.t, e.proxy.URI(), mongotest.Through(e.proxy), options.Client().SetMonitor(monitor).SetRetryWrites(false))
	cfg := mongostore.Config{Clock: f.clock, Logger: slog.New(slog.NewTextHandler(&e.log, nil)), OutcomeTimeout: mongotest.Timeout}
	e.Engine = f.engineOn(client, cfg, flow.Options{LeaseFor: time.Hour, Retention: -1})
	return e
}

func (e *idleEngine) runUntilIdle() (stop func()) {
	stop = e.f.run(e.Engine)
	mongotest.Receive(e.f.t, e.idle)
	return stop
}

// commandsNaming returns the commands that mention a run. Polls do not.
func (e *idleEngine) commandsNaming(id string) (targets []string) {
	for _, c := range e.sent.Commands() {
		if bytes.Contains(c.Body, []byte(id)) {
			targets = append(targets, commandTarget(c.Body))
		}
	}
	return targets
}

func (e *idleEngine) requireNoLease(id string) {
	stored, err := e.Store().Inspect(e.f.ctx(), id)
	require.NoError(e.f.t, err)
	require.Zero(e.f.t, stored.LeasedUntil)
	require.NotContains(e.f.t, e.log.String(), "lease was lost")
}

func isLastCommit(command bson.Raw) bool {
	return commandTarget(command) == "update flow_executions" && bytes.Contains(command, []byte("finished_at"))
}

func TestStartAndSignalNeedNoClaimAndNoCompletion(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, returning := newIdleEngine(f), make(chan struct{}, 1)
		five := registerProcedure(e.Engine, "five", func(c *flow.Context) (err error) {
			for i := range 5 {
				err = errors.Join(err, new(stepJournal).do(c, fmt.Sprint(i)))
			}
			returning <- struct{}{}
			return err
		})
		waiting := registerProcedure(e.Engine, "waiting", func(c *flow.Context) error {
			err := awaitBareSignal(c, "go")
			returning <- struct{}{}
			return err
		})
		start(f, waiting, "signalled", 0)
		f.drain(e.Engine)
		stop := e.runUntilIdle()
		e.sent.Reset()

		began := time.Now()
		start(f, five, "new-run", 0)
		mongotest.Receive(t, returning)
		require.NoError(t, e.Signal(f.ctx(), "signalled", "go", nil, ""))
		mongotest.Receive(t, returning)
		stop()

		started, signalled := e.commandsNaming("new-run"), e.commandsNaming("signalled")
		isRead := func(target string) bool { return target == "find flow_executions" }
		if time.Since(began) > time.Second { // a slow activation reads its run again
			started = slices.DeleteFunc(started, isRead)
			signalled = append(signalled[:1], slices.DeleteFunc(signalled[1:], isRead)...)
		}
		checkpoints := slices.Repeat([]string{"insert flow_checkpoints"}, 4) // the commit carries the fifth
		require.Equal(t, slices.Concat([]string{"insert flow_executions"}, checkpoints, []string{"update flow_executions"}), started)
		require.Equal(t, []string{
			"find flow_executions", "update flow_executions", "find flow_checkpoints", "insert flow_checkpoints", "update flow_executions",
		}, signalled)
		for _, id := range []string{"new-run", "signalled"} {
			f.requireStatus(e.Engine, id, "DONE")
			e.requireNoLease(id)
		}
	})
}

func TestHandedOverRunSeesWhatHappenedDuringASlowStart(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, steps := newIdleEngine(f), new(stepJournal)
		w := registerProcedure(e.Engine, "one", func(c *flow.Context) error { return steps.do(c, "step") })
		e.runUntilIdle()
		other := f.engine(flow.Options{})
		e.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "insert flow_executions" {
				cancelAndAge(f, other, "r")()
			}
			return mongotest.Pass
		})
		_, err := start(f, w, "r", 0).Result(f.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
		require.Empty(t, steps.all())
	})
}

func TestLastCommitWithALostReplyReportsNoLostLease(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := newIdleEngine(f)
		h := start(f, registerProcedure(e.Engine, "waiting", func(c *flow.Context) error { return awaitBareSignal(c, "go") }), "r", 0)
		f.drain(e.Engine)
		stop := e.runUntilIdle()
		e.proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
			if isLastCommit(m.Request) {
				return mongotest.Cut
			}
			return mongotest.Pass
		})
		require.NoError(t, e.Signal(f.ctx(), "r", "go", nil, ""))
		result(f, h)
		stop()
		require.Equal(t, 1, e.proxy.Replies().Cut)
		e.requireNoLease("r")
	})
}

func TestLastCommitKeepsAPause(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "paused", func(c *flow.Context) error {
			_, err := e.Store().Pause(f.ctx(), "r")
			return errors.Join(err, awaitBareSignal(c, "go"))
		}), "r", 0)
		f.drain(e)
		stats, err := e.Store().Stats(f.ctx())
		require.NoError(t, err)
		require.EqualValues(t, 1, stats.Paused)
	})
}

// newGate returns a function that blocks its first caller until open is called or the test ends, and a
// channel that is closed once it does.
func newGate(f *fixture) (pass func(), reached <-chan struct{}, open func()) {
	var isTaken atomic.Bool
	arrived, opened := make(chan struct{}), make(chan struct{})
	open = sync.OnceFunc(func() { close(opened) })
	return func() {
		if !isTaken.Swap(true) {
			close(arrived)
			select {
			case <-opened:
			case <-f.t.Context().Done():
			case <-time.After(mongotest.Timeout):
				f.t.Error("the gate was not opened")
			}
		}
	}, arrived, open
}

// engineThatStalls returns an engine for a run that the test holds at a gate. It has one worker, or a late claim could
// take the run back from the engine that is meant to take over. The gate must be in the first lease of a Drain,
// because the engine claims ahead after that.
func (f *fixture) engineThatStalls() *flow.Engine {
	f.t.Helper()
	return f.engine(flow.Options{Workers: 1, LeaseFor: time.Hour})
}

// interrupt revokes the lease of a run, and makes the run due at once.
func interrupt(f *fixture, e *flow.Engine, id string) {
	f.t.Helper()
	revoked, err := e.Store().Interrupt(f.ctx(), id)
	require.NoError(f.t, err)
	require.True(f.t, revoked)
	_, err = e.Store().RetryNow(f.ctx(), id)
	require.NoError(f.t, err)
}

func TestStalledTransactionIsNotAppliedAfterItsCheckpointIsDeleted(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, end := range []string{"continue as new", "delete", "delete and start again", "retention"} {
		for _, hangsAfterRead := range []bool{false, true} {
			t.Run(end, func(t *testing.T) {
				withTransactions(t, func(t *testing.T, f *fixture) {
					account := newTxAccount(f)
					hang, isHanging, wake := newGate(f)
					billing := func(c *flow.Context, isSecond int) (int, error) {
						if isSecond == 1 {
							return 0, awaitBareSignal(c, "never")
						}
						_, err := flow.Transaction(c, "bill", func(ctx context.Context) (int, error) {
							if hangsAfterRead { // the transaction's snapshot then shows the run unchanged
								_ = account.coll.FindOne(ctx, struct{}{})
							}
							hang()
							_, err := account.coll.InsertOne(ctx, struct{ IsBill bool }{true})
							return 0, err
						})
						if err == nil && end == "continue as new" {
							err = flow.ContinueAsNew(1)
						}
						return 0, err
					}
					stalled, e := f.engineThatStalls(), f.engine(flow.Options{Retention: time.Minute})
					flow.Register(stalled, "w", billing)
					w := flow.Register(e, "w", billing)
					start(f, w, "r", 0)
					drained := f.drainAside(stalled)
					f.awaitClosed(isHanging)

					interrupt(f, e, "r")
					f.drain(e)
					switch end {
					case "retention":
						f.clock.RunFor(t, 2*time.Hour, e)
					case "delete", "delete and start again":
						require.NoError(t, e.Delete(f.ctx(), "r"))
					}
					if end == "delete and start again" {
						start(f, w, "r", 1)
					}
					require.Zero(t, countStoredCheckpoints(f, "r"))
					wake()
					f.awaitClosed(drained)

					bills, err := account.coll.CountDocuments(f.ctx(), struct{ IsBill bool }{true})
					require.NoError(t, err)
					require.EqualValues(t, 1, bills)
				})
			})
		}
	}
}

func TestTransactionIsAppliedOnceIfAnEngineClaimsItsOwnStalledRun(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		var attempts atomic.Int32
		account := newTxAccount(f)
		hang, isHanging, wake := newGate(f)
		e := f.engine(flow.Options{LeaseFor: time.Hour, StopTimeout: mongotest.Timeout})
		run := start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			_, err := flow.Transaction(c, "bill", func(ctx context.Context) (int, error) {
				attempts.Add(1)
				hang()
				return 0, account.add(ctx, 1)
			})
			return err
		}), "r", 0)
		stop := f.run(e)
		f.awaitClosed(isHanging)

		interrupt(f, e, "r")
		result(f, run)
		wake()
		stop()

		require.GreaterOrEqual(t, int(attempts.Load()), 2)
		account.requireBalance(1)
		f.requireStatus(e, "r", "DONE")
	})
}

func TestNoStepRepeatsIfARunIsDeletedBeforeItsCheckpointsAreRead(t *testing.T) {
	withTransactions(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		var isArmed atomic.Bool
		operator := f.engine(flow.Options{})
		client := clientWithCommandHook(f, "find flow_checkpoints", func() {
			if isArmed.Swap(false) {
				assert.NoError(t, errors.Join(operator.Terminate(f.ctx(), "r", ""), operator.Delete(f.ctx(), "r")))
			}
		})
		account := txAccount{f, client.Database(f.db).Collection("accounts")}
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{})
		newTxAccount(f)
		start(f, registerProcedure(e, "order", func(c *flow.Context) error {
			_, err := flow.Transaction(c, "charge", func(ctx context.Context) (int, error) { return 0, account.add(ctx, 1) })
			return errors.Join(err, steps.do(c, "mail"), awaitBareSignal(c, "shipped"))
		}), "r", 0)
		f.drain(e)
		require.NoError(t, e.Signal(f.ctx(), "r", "shipped", nil, ""))

		isArmed.Store(true)
		f.drain(e)

		requireRunDeleted(f, e, "r")
		account.requireBalance(1)
		require.Equal(t, []string{"mail"}, steps.all())
	})
}

func TestInterruptedEngineBeginsNoStepThatItsSuccessorHasStored(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		stall, isStalled, wake := newGate(f)
		hold, isHeld, release := newGate(f)
		stalled, e := f.engineThatStalls(), f.engineThatStalls()
		order := func(c *flow.Context) error {
			stall()
			return errors.Join(steps.do(c, "charge"), steps.do(c, "ship", hold))
		}
		registerProcedure(e, "w", order)
		start(f, registerProcedure(stalled, "w", order), "r", 0)
		stalledDone := f.drainAside(stalled)
		f.awaitClosed(isStalled)
		interrupt(f, e, "r")
		done := f.drainAside(e)
		f.awaitClosed(isHeld)

		f.clock.Advance(2 * time.Second)
		wake()
		f.awaitClosed(stalledDone)
		release()
		f.awaitClosed(done)

		require.Equal(t, []string{"charge", "ship"}, steps.all())
	})
}
