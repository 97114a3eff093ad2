package flow_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// move is an engine whose workflow "old" continues as "new" after the signal "move". "new" returns after the signal "end".
type move struct {
	*fixture
	e          *flow.Engine
	old        *flow.Workflow[int, string]
	next       *flow.Workflow[movedInput, string]
	beforeMove func() // called after the last call of "old"
}

type movedInput struct{ From int }

func withMove(t *testing.T, test func(t *testing.T, m *move)) {
	t.Helper()
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) { test(t, newMove(f, f.engine(flow.Options{KeepPeriods: 10}))) })
}

func newMove(f *fixture, e *flow.Engine) *move {
	m := &move{fixture: f, e: e, beforeMove: func() {}}
	m.next = flow.Register(e, "new", awaitEndAfterMove)
	m.old = flow.Register(e, "old", m.awaitMove)
	return m
}

func (m *move) awaitMove(c *flow.Context, n int) (string, error) {
	if err := awaitBareSignal(c, "move"); err != nil {
		return "", err
	}
	m.beforeMove()
	return m.next.ContinueAsNew(movedInput{n})
}

func awaitEndAfterMove(c *flow.Context, in movedInput) (string, error) {
	if err := flow.Do(c, "greet", func(context.Context) error { return nil }); err != nil {
		return "", err
	}
	text, err := flow.WaitForSignal[string](c, "end", 0)
	return fmt.Sprint(in.From, " ", text), err
}

func (m *move) send(id, name string) {
	m.t.Helper()
	require.NoError(m.t, m.e.Signal(m.ctx(), id, name, name, ""))
	m.drain(m.e)
}

// startAndMove starts the run "r" with the input 7.
func (m *move) startAndMove(opts ...flow.StartOptions) *flow.Handle[string] {
	m.t.Helper()
	h, err := m.old.Start(m.ctx(), "r", 7, opts...)
	require.NoError(m.t, err)
	m.send("r", "move")
	m.requireRun("r", "new", "WAITING")
	return h
}

func (m *move) requireRun(id, workflow, status string) {
	m.t.Helper()
	m.requireStatus(m.e, id, status)
	require.Equal(m.t, workflow, m.describe(m.e, id).Summary.DefinitionID)
}

func (m *move) countRuns(workflow string) (n int) {
	for _, err := range m.e.Store().All(m.ctx(), mongostore.ListOptions{DefinitionID: workflow}) {
		require.NoError(m.t, err)
		n++
	}
	return n
}

func TestMoveKeepsLabelsSignalsAndTheirKeys(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		h, err := m.old.Start(m.ctx(), "r", 7, flow.StartOptions{Labels: map[string]string{"tenant": "acme"}})
		require.NoError(t, err)
		require.NoError(t, m.e.Signal(m.ctx(), "r", "end", "early", "key"))

		m.send("r", "move")

		m.requireRun("r", "new", "DONE")
		require.Equal(t, "7 early", result(m.fixture, h))
		require.Equal(t, "7 early", result(m.fixture, m.old.Handle("r")))
		require.Equal(t, "7 early", result(m.fixture, m.next.Handle("r")))
		require.Equal(t, map[string]string{"tenant": "acme"}, m.describe(m.e, "r").Summary.Labels())
		require.NoError(t, m.e.Signal(m.ctx(), "r", "end", "early", "key"), "a new signal would get ErrFinished")
		require.Equal(t, []int{0, 1}, []int{m.countRuns("old"), m.countRuns("new")})
		_, err = flow.Register[int, string](m.e, "unrelated", nil).Handle("r").Result(m.ctx())
		require.ErrorIs(t, err, mongostore.ErrInvalid)
	})
}

func TestResultWaitsForAMovedRunUntilItsTimeout(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		h, err := m.old.Start(m.ctx(), "r", 7, flow.StartOptions{Timeout: time.Hour})
		require.NoError(t, err)
		failure := make(chan error, 1)
		ctx := m.ctx()
		go func() {
			_, err := h.Result(ctx)
			failure <- err
		}()
		m.clock.Advance(59 * time.Minute)
		m.send("r", "move")
		m.requireRun("r", "new", "WAITING")

		m.clock.Advance(time.Minute)
		m.drain(m.e)

		require.ErrorIs(t, <-failure, flow.ErrTimeout)
	})
}

func TestRepeatedStartGetsTheSameAnswerAfterAMove(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		m.startAndMove()

		h := start(m.fixture, m.old, "r", 7)
		_, err := m.old.Start(m.ctx(), "r", 8)
		require.ErrorIs(t, err, mongostore.ErrExists)
		_, err = m.next.Start(m.ctx(), "r", movedInput{7})
		require.ErrorIs(t, err, mongostore.ErrExists)
		require.ErrorContains(t, err, `workflow "old"`)

		m.send("r", "end")
		require.Equal(t, "7 end", result(m.fixture, h))
	})
}

func TestBothWorkflowsSignalAndReplaceAMovedRun(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		m.startAndMove()
		h, err := m.old.SignalWithStart(m.ctx(), "r", 1, "end", "first", "")
		require.NoError(t, err)
		m.drain(m.e)
		require.Equal(t, "7 first", result(m.fixture, h))

		_, err = m.next.Start(m.ctx(), "r", movedInput{2}, flow.StartOptions{Rerun: true})
		require.NoError(t, err)
		start(m.fixture, m.next, "r", movedInput{2})
		h, err = m.old.SignalWithStart(m.ctx(), "r", 3, "end", "second", "")
		require.NoError(t, err)
		m.drain(m.e)
		require.Equal(t, "2 second", result(m.fixture, h))

		_, err = m.old.SignalWithStart(m.ctx(), "r", 4, "move", nil, "")
		require.NoError(t, err)
		m.requireRun("r", "old", "RUNNING")
		_, err = m.next.SignalWithStart(m.ctx(), "r", movedInput{5}, "end", "third", "")
		require.NoError(t, err)
		m.drain(m.e)
		require.Equal(t, "4 third", result(m.fixture, h))

		var workflows []string
		for _, p := range m.describe(m.e, "r").EndedPeriods {
			workflows = append(workflows, p.Workflow)
		}
		require.Equal(t, []string{"old", "new", "new", "old"}, workflows)
		_, err = flow.Register[int, string](m.e, "unrelated", nil).SignalWithStart(m.ctx(), "r", 0, "end", "", "")
		require.ErrorIs(t, err, mongostore.ErrExists)
	})
}

func TestMovedRunStartsOverInTheWorkflowOfItsFirstInput(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		m.startAndMove()
		require.NoError(t, m.e.Signal(m.ctx(), "r", "end", "first", ""))
		h, err := m.next.SignalWithStart(m.ctx(), "r", movedInput{8}, "end", "second", "")
		require.NoError(t, err)

		m.drain(m.e)

		m.requireRun("r", "old", "WAITING")
		m.send("r", "move")
		require.Equal(t, "7 second", result(m.fixture, h))
	})
}

func TestCancellationThatRacesAMoveReachesTheNewWorkflow(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		m.beforeMove = func() { m.expectNoError(m.e.Cancel(m.ctx(), "r")) }
		h := start(m.fixture, m.old, "r", 7)

		m.send("r", "move")

		m.requireRun("r", "new", "CANCELLED")
		require.Equal(t, []string{"step greet: cancelled"}, m.checkpoints(m.e, "r"))
		_, err := h.Result(m.ctx())
		require.ErrorIs(t, err, flow.ErrCancelled)
	})
}

func TestRunThatDropsErrCancelledDoesNotMove(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		start(m.fixture, flow.Register(m.e, "careless", func(c *flow.Context, _ int) (string, error) {
			_ = awaitBareSignal(c, "move")
			return m.next.ContinueAsNew(movedInput{})
		}), "r", 0)
		require.NoError(t, m.e.Cancel(m.ctx(), "r"))
		m.drain(m.e)
		m.requireRun("r", "careless", "CANCELLED")
	})
}

func TestMovedRunIsRewoundAndCheckedInItsNewWorkflow(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		h := m.startAndMove()
		_, err := m.e.Store().Pause(m.ctx(), "r")
		require.NoError(t, err)
		require.NoError(t, m.e.Rewind(m.ctx(), "r", "step greet"))
		_, err = m.e.Store().Resume(m.ctx(), "r")
		require.NoError(t, err)
		m.drain(m.e)

		onlyNew := m.engine(flow.Options{})
		flow.Register(onlyNew, "new", awaitEndAfterMove)
		require.NoError(t, onlyNew.CheckReplay(m.ctx(), "r"))
		start(m.fixture, m.old, "r", 7)
		m.send("r", "end")
		require.Equal(t, "7 end", result(m.fixture, h))
		periods := m.describe(m.e, "r").EndedPeriods
		require.Equal(t, []string{"old", "new"}, []string{periods[0].Workflow, periods[1].Workflow})
	})
}

func TestMovedRunWaitsForAnEngineWithItsWorkflow(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		onlyOld := &move{fixture: m.fixture, e: m.engine(flow.Options{}), beforeMove: func() {}}
		onlyOld.next = flow.Register[movedInput, string](onlyOld.e, "new", nil)
		h := start(m.fixture, flow.Register(onlyOld.e, "old", onlyOld.awaitMove), "r", 7)
		onlyOld.send("r", "move")
		m.requireRun("r", "new", "RETRYING")
		require.ErrorContains(t, onlyOld.e.CheckReplay(m.ctx(), "r"), `workflow "new" is not registered`)

		m.clock.Advance(10 * time.Second)
		m.send("r", "end")

		require.Equal(t, "7 end", result(m.fixture, h))
	})
}

func TestInvalidMoveBlocksTheRun(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		otherEngine := flow.Register[int, string](m.engine(flow.Options{}), "new", nil)
		otherQueue := flow.Register[int, string](m.engine(flow.Options{Queue: "other"}), "new", nil)
		otherResult := flow.Register[int, bool](m.e, "other result", nil)
		anyInput := flow.Register[any, string](m.e, "any input", nil)
		var unregistered *flow.Workflow[int, string]
		errorOf := func(_ any, err error) error { return err }
		for name, c := range map[string]struct {
			err  error
			want string
		}{
			"engine": {errorOf(otherEngine.ContinueAsNew(0)), "must be registered in the engine that executes the run"},
			"queue":  {errorOf(otherQueue.ContinueAsNew(0)), `must belong to the run's queue "", but "new" belongs to "other"`},
			"nil":    {errorOf(unregistered.ContinueAsNew(0)), "must be registered in the engine that executes the run"},
			"result": {errorOf(otherResult.ContinueAsNew(0)), `must have the result type string, but "other result" has bool`},
			"input":  {errorOf(anyInput.ContinueAsNew(make(chan int))), "cannot be encoded"},
		} {
			start(m.fixture, flow.Register(m.e, name, func(*flow.Context, int) (string, error) { return "", c.err }), name, 0)
			require.ErrorContains(t, m.e.CheckReplay(m.ctx(), name), c.want)
			m.drain(m.e)
			m.requireRun(name, name, "RETRYING")
			require.Contains(t, m.describe(m.e, name).Summary.Outcome, c.want)
		}
	})
}

func TestMovedRunKeepsItsSlot(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(_ *testing.T, f *fixture) {
		m := newMove(f, f.engine(concurrencyOf(1)))
		m.startAndMove(flow.StartOptions{Ticket: flow.Ticket{Limit: "l"}})
		enqueue(f, m.old, "second", "", 0)
		f.drain(m.e)
		requireWaitsFor(f, m.e, "second", "limit l")

		m.send("r", "end")

		requireWaitsFor(f, m.e, "second", "signal move#1")
	})
}

// The parent may crash before it has stored the start of its child, and then find that the child has moved.
func TestMoveOfAChildSurvivesACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "repeats a run for each of its writes")
	t.Parallel()
	mongostoretest.CrashAfterEachWrite(t, func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		e := storetest.NewEngine(t, storetest.New(t, client, mongostore.Config{Database: db, Clock: clock}), flow.Options{KeepPeriods: 1})
		next := flow.Register(e, "new", func(_ *flow.Context, in movedInput) (string, error) { return fmt.Sprint("moved ", in.From), nil })
		old := flow.Register(e, "old", func(_ *flow.Context, n int) (string, error) { return next.ContinueAsNew(movedInput{n}) })
		parent := flow.Register(e, "parent", func(c *flow.Context, n int) (string, error) { return flow.RunChild(c, old, "child", n) })
		begin := func(ctx context.Context) error {
			_, err := parent.Start(ctx, "r", 7)
			return err
		}
		outcome := func(ctx context.Context) (any, error) {
			text, err := parent.Handle("r").Result(ctx)
			child, childErr := e.Describe(ctx, "child")
			if err := errors.Join(err, childErr); err != nil {
				return nil, err
			}
			if text != "moved 7" || child.Summary.DefinitionID != "new" || child.Period != 2 {
				return nil, fmt.Errorf("got %q from period %d of workflow %q", text, child.Period, child.Summary.DefinitionID)
			}
			return true, nil
		}
		return mongostoretest.App{Relays: []mongostoretest.Relay{e}, Steps: []func(context.Context) error{begin}, Outcome: outcome}
	})
}

func TestParentFindsItsChildMovedAfterACrash(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		var p *freezingProcess
		p = newFreezingProcessOn(m.fixture, clientWithCommandHook(m.fixture, "insert flow_checkpoints", func() { p.freeze() }), 1)
		registerParent := func(m *move) *flow.Workflow[int, string] {
			return flow.Register(m.e, "parent", func(c *flow.Context, n int) (string, error) { return flow.RunChild(c, m.old, "child", n) })
		}
		start(m.fixture, registerParent(newMove(m.fixture, p.Engine)), "r", 7)
		require.True(t, p.drainUntilFrozen(1))
		m.send("child", "move") // this engine lacks the parent's workflow
		m.requireRun("child", "new", "WAITING")

		parent := registerParent(m)
		m.clock.Advance(10 * time.Second)
		m.send("child", "end")

		require.Equal(t, "7 end", result(m.fixture, parent.Handle("r")))
	})
}

func TestSkipOverlapRespectsAMovedRun(t *testing.T) {
	withMove(t, func(t *testing.T, m *move) {
		m.old.ScheduleWith("report", scheduleEvery(time.Hour), func(time.Time) int { return 0 }, flow.ScheduleOptions{SkipOverlap: true})
		first := hourlyReports(1)[0]
		m.clock.RunFor(t, time.Hour, m.e)
		m.send(first, "move")

		m.clock.RunFor(t, time.Hour, m.e)
		m.send(first, "end")
		m.clock.RunFor(t, time.Hour, m.e)

		require.Equal(t, hourlyReports(1), storedRunIDs(m.fixture, m.e, "new"))
		require.Equal(t, hourlyReports(3), storedRunIDs(m.fixture, m.e, "old"))
	})
}
