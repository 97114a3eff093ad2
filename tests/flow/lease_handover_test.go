package flow_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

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
		checkpoints := slices.Repeat([]string{"insert flow_checkpoints"}, 5)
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
