package flow_test

import (
	"context"
	"errors"
	"fmt"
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
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// commandTarget returns a command's name and collection, as in "insert flow_checkpoints".
func commandTarget(command bson.Raw) string {
	first := command.Index(0)
	collection, _ := first.Value().StringValueOK()
	return first.Key() + " " + collection
}

func commandsTo(rec *mongotest.Commands, target string) (bodies []bson.Raw) {
	for _, command := range rec.Commands() {
		if commandTarget(command.Body) == target {
			bodies = append(bodies, command.Body)
		}
	}
	return bodies
}

func engineWithRecorder(f *fixture, opts flow.Options) (*flow.Engine, *mongotest.Commands) {
	rec := new(mongotest.Commands)
	return f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(rec.Monitor())), mongostore.Config{Clock: f.clock}, opts), rec
}

// clientWithCommandHook returns a client that calls before each time it is about to send a command to target.
func clientWithCommandHook(f *fixture, target string, before func()) *mongo.Client {
	monitor := &event.CommandMonitor{Started: func(_ context.Context, e *event.CommandStartedEvent) {
		if commandTarget(e.Command) == target {
			before()
		}
	}}
	return f.server.Client(f.t, options.Client().SetMonitor(monitor))
}

// engineBehindProxy returns an engine whose only connections lead through the proxy.
func engineBehindProxy(f *fixture, opts flow.Options) (*flow.Engine, *mongotest.Proxy) {
	proxy := mongotest.NewProxy(f.t, f.server.Addr(f.t))
	return f.engineOn(mongotest.Connect(f.t, proxy.URI(), mongotest.Through(proxy)), mongostore.Config{Clock: f.clock}, opts), proxy
}

// cutCommandsTo makes the commands to target fail before they reach the server.
func cutCommandsTo(proxy *mongotest.Proxy, target string) {
	proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
		if commandTarget(m.Request) == target {
			return mongotest.Cut
		}
		return mongotest.Pass
	})
}

func targetsExceptPolls(rec *mongotest.Commands) (targets []string) {
	for _, command := range rec.Commands() {
		isPoll := command.Body.Lookup("filter", "due_at").Type != 0
		if !isPoll {
			targets = append(targets, commandTarget(command.Body))
		}
	}
	return targets
}

func TestCommandsOfAClaimedRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		five := registerProcedure(e, "five", func(c *flow.Context) (err error) {
			for i := range 5 {
				err = errors.Join(err, new(stepJournal).do(c, fmt.Sprint(i)))
			}
			return err
		})
		want := slices.Concat(
			[]string{"insert flow_executions", "update flow_executions"}, // start and claim
			[]string{"find flow_executions", "find flow_checkpoints"},
			slices.Repeat([]string{"insert flow_checkpoints"}, 4),
			[]string{"update flow_executions"}, // the commit, which carries the last checkpoint and ends the lease
		)
		var got []string
		// The first run also pays for the setup, and a run that takes over a second is read again.
		for round := 0; round < 10 && !slices.Equal(want, got); round++ {
			rec.Reset()
			start(f, five, fmt.Sprint(round), 0)
			f.drain(e)

			got = targetsExceptPolls(rec)
		}
		require.Equal(t, want, got)
	})
}

// The dry run uses what the activation has read anyway. A standalone server would get one more command, to wait for its journal.
func TestCommandsOfAWake(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		var steps stepJournal
		var dryRuns atomic.Int64
		w := registerProcedure(e, "w", func(c *flow.Context) error {
			if flow.IsDryRun(c) {
				dryRuns.Add(1)
			}
			return inOrder(steps.step("a"), waitFor("go"), steps.step("b"))(c)
		})
		want := []string{
			"update flow_executions", // the claim
			"find flow_executions", "find flow_checkpoints",
			"insert flow_checkpoints", // the signal
			"find flow_executions",    // confirms the checkpoints before the first effect
			"update flow_executions",  // the commit, which carries the step's checkpoint and ends the lease
		}
		var got []string
		// A run that takes over a second is read again.
		for round := 0; round < 10 && !slices.Equal(want, got); round++ {
			id := fmt.Sprint(round)
			start(f, w, id, 0)
			f.drain(e)
			require.NoError(t, e.Signal(f.ctx(), id, "go", 0, ""))
			rec.Reset()
			dryRuns.Store(0)

			f.drain(e)

			got = targetsExceptPolls(rec)
			f.requireStatus(e, id, "DONE")
		}
		require.Equal(t, want, got)
		require.EqualValues(t, 1, dryRuns.Load())
	})
}

func TestLateStepsCostAsLittleAsEarlyOnes(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		count, value := 1000, strings.Repeat("x", 1000)
		e, rec := engineWithRecorder(f, flow.Options{LeaseFor: time.Hour}) // renewals would count as writes of the run
		start(f, registerProcedure(e, "long", func(c *flow.Context) error {
			for i := range count {
				if _, err := flow.Step(c, fmt.Sprintf("%04d", i), func(context.Context) (string, error) { return value, nil }); err != nil {
					return err
				}
			}
			return awaitBareSignal(c, "end")
		}), "r", 0)
		_, err := e.Drain(t.Context()) // a busy machine may need longer than f.drain allows
		require.NoError(t, err)

		f.requireStatus(e, "r", "WAITING")
		inserts := commandsTo(rec, "insert flow_checkpoints")
		require.Len(t, inserts, count)
		size := func(commands []bson.Raw) int { return len(slices.Concat(commands...)) }
		require.InEpsilon(t, size(inserts[:100]), size(inserts[count-100:]), 0.01)
		require.Less(t, len(commandsTo(rec, "update flow_executions")), count/10, "a step must not write the run")
		stored, err := e.Store().Inspect(t.Context(), "r")
		require.NoError(t, err)
		require.Less(t, stored.Bytes, 2*len(value))
	})
}

func TestConcurrentStepsShareInsertsUnlessTheyAreLarge(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		sizes := slices.Repeat([]int{100_000, 1, 1, 1, 1, 1, 1, 1, 1, 1}, 10)
		wide := registerProcedure(e, "wide", func(c *flow.Context) error {
			return flow.ForEach(c, sizes, len(sizes), func(c *flow.Context, i, size int) error {
				_, err := flow.Step(c, fmt.Sprint(i), func(context.Context) (string, error) { return strings.Repeat("x", size), nil })
				return err
			})
		})
		for round, isShared := 0, false; !isShared; round++ {
			require.Less(t, round, 20, "no insert had two checkpoints")
			id := fmt.Sprint(round)
			start(f, wide, id, 0)
			f.clock.RunUntilIdle(t, e)

			require.Len(t, f.checkpoints(e, id), len(sizes))
			for _, insert := range commandsTo(rec, "insert flow_checkpoints") {
				if insert.Lookup("documents", "1").Type != 0 {
					isShared = true
					require.Less(t, len(insert), sizes[0])
					require.False(t, insert.Lookup("ordered").Boolean())
				}
			}
		}
	})
}

// A standalone server shows another process's checkpoint before it is on disk.
func TestReplayOnAStandaloneWaitsForTheJournal(t *testing.T) {
	t.Parallel()
	f := newFixture(t, mongotest.Standalone(t))
	var commands mongotest.Commands
	e := f.engineOn(f.server.Client(t, options.Client().SetMonitor(commands.Monitor())), mongostore.Config{Clock: f.clock}, flow.Options{})
	var beforeFunction []string
	start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (int, error) {
		beforeFunction = nil
		for _, command := range commands.Commands() {
			if collection, _ := command.Body.Lookup(command.Name).StringValueOK(); collection == "flow_checkpoints" {
				journaled, _ := command.Body.Lookup("writeConcern", "j").BooleanOK()
				beforeFunction = append(beforeFunction, fmt.Sprint(command.Name, " ", journaled))
			}
		}
		return 0, errors.Join(flow.Sleep(c, "at once", 0), flow.Sleep(c, "later", time.Hour))
	}), "run-1", 0)
	f.drain(e)
	commands.Reset()
	f.clock.Advance(time.Hour)
	f.drain(e)
	require.Equal(t, []string{"find false", "update true"}, beforeFunction[len(beforeFunction)-2:])
}
