package costs_test

import (
	"context"
	"crypto/rand"
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// service has two engines with the same workflows, of which only the first runs. Most workflows return a number of rounds.
type service struct {
	*rounds
	engines   []*flow.Engine                        // by process
	workflows []map[string]*flow.Workflow[int, int] // by process, and then by name
	gates     chan chan struct{}                    // receives a channel from each gated step, which ends when that channel is closed
}

var ticket = flow.Ticket{Limit: "api"}

func newService(t *testing.T) *service {
	server := mongotest.ReplicaSet(t)
	client, database := server.Database(t)
	newEngine := func(client *mongo.Client) *flow.Engine {
		limits := map[string]flow.Limit{ticket.Limit: {Total: flow.Quota{Concurrency: 100}}}
		engine, err := flow.New(newDefaultStore(t, client, mongostore.Config{Database: database}), flow.Options{Limits: limits})
		require.NoError(t, err)
		return engine
	}
	require.NoError(t, newEngine(client).Setup(t.Context()))
	s := &service{rounds: newRounds(t, server), gates: make(chan chan struct{})}
	s.engines = []*flow.Engine{newEngine(s.connect(t)), newEngine(s.connect(t))}
	for _, engine := range s.engines {
		s.workflows = append(s.workflows, s.register(engine))
	}
	mongotest.RunInBackground(t, s.engines[workerProcess].Run)
	return s
}

// timeOfStep returns the round in which a step begins.
func (s *service) timeOfStep(c *flow.Context, name string, opts ...flow.StepOptions) (int, error) {
	return flow.Step(c, name, func(context.Context) (int, error) { return s.now(), nil }, opts...)
}

// timeOfCall returns the rounds from the beginning of call to that of the following step.
func (s *service) timeOfCall(c *flow.Context, call func() (int, error)) (int, error) {
	previousStep, err := s.timeOfStep(c, "before")
	if err != nil {
		return 0, err
	}
	err = flow.Parallel(c) // stores the step's checkpoint, so that call shares no write with it
	if err != nil {
		return 0, err
	}
	if _, err := call(); err != nil {
		return 0, err
	}
	ended, err := s.timeOfStep(c, "after")
	return ended - (previousStep + 1), err // the previous step's checkpoint takes a round
}

func (s *service) register(e *flow.Engine) map[string]*flow.Workflow[int, int] {
	workflows := map[string]*flow.Workflow[int, int]{}
	add := func(name string, fn func(*flow.Context, int) (int, error)) {
		workflows[name] = flow.Register(e, name, fn)
	}
	charge := flow.RegisterAction(e, "charge",
		func(context.Context, int) (int, error) { return 0, nil }, func(context.Context, int, int) error { return nil })

	add("steps", func(c *flow.Context, steps int) (at int, err error) {
		for i := 0; i < steps && err == nil; i++ {
			at, err = s.timeOfStep(c, strconv.Itoa(i))
		}
		return at, err
	})
	add("signal", func(c *flow.Context, _ int) (int, error) {
		if _, err := flow.WaitForSignal[int](c, "paid", 0); err != nil {
			return 0, err
		}
		return s.timeOfStep(c, "ship")
	})
	add("answer", func(c *flow.Context, _ int) (_ int, err error) {
		for err == nil {
			err = flow.Answer(c, "double", 0, func(n int) int { return 2 * n })
		}
		return 0, err
	})
	add("action", func(c *flow.Context, _ int) (int, error) {
		return s.timeOfCall(c, func() (int, error) { return charge.Do(c, "card", 0) })
	})
	add("three actions", func(c *flow.Context, _ int) (int, error) {
		return s.timeOfCall(c, func() (_ int, err error) {
			for i := 0; i < 3 && err == nil; i++ {
				_, err = charge.Do(c, strconv.Itoa(i), 0)
			}
			return 0, err
		})
	})
	add("child", func(c *flow.Context, _ int) (int, error) {
		return s.timeOfCall(c, func() (int, error) { return flow.RunChild(c, workflows["steps"], c.ChildID("one"), 1) })
	})
	add("limited step", func(c *flow.Context, _ int) (int, error) {
		previousStep, err := s.timeOfStep(c, "before")
		if err != nil {
			return 0, err
		}
		began, err := s.timeOfStep(c, "call", flow.StepOptions{Ticket: ticket})
		return began - (previousStep + 1), err
	})
	add("gated step", func(c *flow.Context, _ int) (int, error) {
		_, err := flow.Step(c, "work", func(context.Context) (int, error) {
			gate := make(chan struct{})
			s.gates <- gate
			<-gate
			return 0, nil
		})
		err = errors.Join(err, flow.Parallel(c)) // waits for the step's checkpoint
		return s.now(), err
	})
	return workflows
}

func (s *service) start(t *testing.T, caller process, workflow string, in int, opts ...flow.StartOptions) (string, *flow.Handle[int]) {
	id := rand.Text()
	handle, err := s.workflows[caller][workflow].Start(t.Context(), id, in, opts...)
	require.NoError(t, err)
	return id, handle
}

// startAndSuspend returns when the run is suspended.
func (s *service) startAndSuspend(t *testing.T, workflow string) (string, *flow.Handle[int]) {
	id, handle := s.start(t, workerProcess, workflow, 0)
	require.Eventually(t, func() bool {
		run, err := s.engines[workerProcess].Describe(t.Context(), id)
		return err == nil && run.Summary.Status == "WAITING"
	}, mongotest.Timeout, minRoundLength)
	return id, handle
}

func result(t *testing.T, handle *flow.Handle[int]) int {
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	n, err := handle.Result(ctx)
	require.NoError(t, err)
	return n
}

func TestWritesOfWorkflows(t *testing.T) {
	t.Parallel()
	s := newService(t)
	s.checkPath(t, "`Start` of a run with five steps, until `Result` returns", func(t *testing.T, caller process) int {
		began := s.now()
		_, handle := s.start(t, caller, "steps", 5)
		result(t, handle)
		return s.now() - began
	})
	s.checkPath(t, "`Signal` to a waiting run, until its next step begins", func(t *testing.T, caller process) int {
		id, handle := s.startAndSuspend(t, "signal")
		began := s.now()
		require.NoError(t, s.engines[caller].Signal(t.Context(), id, "paid", 0, ""))
		return result(t, handle) - began
	})
	s.checkPath(t, "`Ask`, until it returns", func(t *testing.T, caller process) int {
		id, _ := s.startAndSuspend(t, "answer")
		began := s.now()
		require.NoError(t, s.engines[caller].Ask(t.Context(), id, "double", 1, "key", nil))
		return s.now() - began
	})
	for workflow, path := range map[string]string{
		"action":        "An action, until the next step begins",
		"three actions": "Three actions, until the next step begins",
		"child":         "`RunChild` of a run with one step, until the next step begins",
	} {
		s.checkPath(t, path, func(t *testing.T, caller process) int {
			_, handle := s.start(t, caller, workflow, 0)
			return result(t, handle)
		})
	}
	s.checkPath(t, "A step's checkpoint, even while another run's is in flight", s.storeTwoCheckpoints)
	s.checkPath(t, "A step with a ticket, until it begins", func(t *testing.T, caller process) int {
		_, handle := s.start(t, caller, "limited step", 0)
		return result(t, handle)
	})
	s.checkPath(t, "`Start` with a ticket, until the first step begins", func(t *testing.T, caller process) int {
		began := s.now()
		_, handle := s.start(t, caller, "steps", 1, flow.StartOptions{Ticket: ticket})
		return result(t, handle) - began
	})
}

func (s *service) storeTwoCheckpoints(t *testing.T, caller process) int {
	_, first := s.start(t, caller, "gated step", 0)
	firstGate := mongotest.Receive(t, s.gates)
	_, second := s.start(t, caller, "gated step", 0)
	secondGate := mongotest.Receive(t, s.gates)
	began := s.now()
	close(firstGate)
	require.Eventually(t, func() bool { return s.isHoldingAWrite() || s.now() > began }, mongotest.Timeout, time.Millisecond)
	close(secondGate)
	result(t, first)
	return result(t, second) - began
}
