package main

import (
	"context"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/flow"
)

// This file measures Ask and SetState.

const requestName = "echo"

// The inputs of echoConfig's workflow. With a positive input, it continues as new after that many answers, and then answers forever.
const (
	answerForever  = 0
	returnOnSignal = -1
)

var echoConfig = fleetConfig{workflow: func(c *flow.Context, input int) (err error) {
	if input == returnOnSignal {
		_, err = flow.WaitForSignal[int](c, requestName, 0)
		return err
	}
	for i := 0; input == answerForever || i < input; i++ {
		if err := flow.Answer(c, requestName, 0, func(n int) int { c.SetState(i); return n }); err != nil {
			return err
		}
	}
	return flow.ContinueAsNew(answerForever)
}}

func (m fleetMember) ask(ctx context.Context, id string, n int) error {
	var reply int
	err := m.engine.Ask(ctx, id, requestName, n, sample.NewID(), &reply)
	return expectCount("as the reply", reply, n, err)
}

// askTogether sends one request from each caller, spread over the runs.
func (m fleetMember) askTogether(ctx context.Context, ids []string, callers int) error {
	return harness.RunConcurrently(ctx, callers, callers, func(ctx context.Context, _, i int) error {
		return m.ask(ctx, ids[i%len(ids)], i+1)
	})
}

// startWaiting starts runs, and returns their IDs once all are suspended.
func (m fleetMember) startWaiting(ctx context.Context, runs, input int) ([]string, error) {
	ids := make([]string, runs)
	return ids, harness.RunConcurrently(ctx, limitCallers, runs, func(ctx context.Context, _, i int) error {
		ids[i] = sample.NewID()
		if err := m.start(ctx, ids[i], input, flow.Ticket{}); err != nil {
			return err
		}
		return m.waitUntil(ctx, ids[i], isWaiting)
	})
}

func isWaiting(d *flow.Description) bool { return d.Summary.Status == "WAITING" }

func (m fleetMember) waitUntil(ctx context.Context, id string, isReady func(*flow.Description) bool) error {
	for {
		if d, err := m.engine.Describe(ctx, id); err != nil || isReady(d) {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// askCase is a call to a waiting run that has already sent the given number of replies.
type askCase struct {
	name           string
	caller         fleetMember
	input, replies int
}

// prepare gives each call its own run. Runs with replies are slow to prepare, so the calls share one.
func (c askCase) prepare(ctx context.Context, calls int) (operation, error) {
	if c.replies > 0 {
		calls = 1
	}
	m := c.caller
	ids, err := m.startWaiting(ctx, calls, c.input)
	if err == nil {
		err = m.askTogether(ctx, ids, c.replies)
	}
	if err == nil {
		err = m.waitUntil(ctx, ids[0], isWaiting)
	}
	call := func(ctx context.Context, i int) error {
		if c.input != returnOnSignal {
			return m.ask(ctx, ids[i], 1)
		}
		err := m.engine.Signal(ctx, ids[i], requestName, 1, "")
		if err == nil {
			_, err = m.workflow.Handle(ids[i]).Result(ctx)
		}
		return err
	}
	// The pause is longer than an engine's minimum interval between claims.
	pause := func(context.Context) error { time.Sleep(30 * time.Millisecond); return nil }
	return operation{name: c.name, call: call, executions: len(ids), afterCall: pause}, err
}

func measureAskLatency(ctx context.Context, t *testbed) (got samples, err error) {
	calls := t.size(15, 1)
	replies := t.size(100, 2)
	err = withFleet(ctx, t.newDatabase(), echoConfig, func(f *fleet) (err error) {
		f.launch(ctx)
		if err := f.addMember(echoConfig); err != nil { // after the launch, so that this engine executes nothing
			return err
		}
		local := f.members[0]
		remote := f.members[1]
		cases := []askCase{
			{"ask", local, answerForever, 0}, {"signal", local, returnOnSignal, 0},
			{"remote ask", remote, answerForever, 0}, {"remote signal", remote, returnOnSignal, 0},
			{"history", local, answerForever, replies}, {"replies", local, replies, replies},
		}
		got, err = t.alternate(ctx, 5, func(ctx context.Context, got samples) (err error) {
			operations := make([]operation, len(cases))
			for i, c := range cases {
				if operations[i], err = c.prepare(ctx, calls); err != nil {
					return err
				}
			}
			return latencies(calls, operations...)(ctx, got)
		})
		return err
	})
	return got, err
}

func measureAskBurst(ctx context.Context, t *testbed) (samples, error) {
	callers := t.size(1_000, 10)
	got := samples{}
	return got, withFleet(ctx, t.newDatabase(), echoConfig, func(f *fleet) error {
		f.launch(ctx)
		for name, runs := range map[string]int{"many": callers, "one": 1} {
			ids, err := f.members[0].startWaiting(ctx, runs, answerForever)
			if err != nil {
				return err
			}
			start := time.Now()
			if err := f.members[0].askTogether(ctx, ids, callers); err != nil {
				return err
			}
			got.add(name, time.Since(start).Seconds())
		}
		return nil
	})
}

func measureAskPolls(ctx context.Context, t *testbed) (samples, error) {
	callers := t.size(1_000, 10)
	got, err := runRounds(ctx, 1, []variant{t.pollRate("many", callers, callers), t.pollRate("one", 1, callers)})
	if err == nil {
		got.add("unshared", float64(callers))
	}
	return got, err
}

// pollRate counts the commands of waiting callers. Only afterwards does it launch the engine, which must answer them all.
func (t *testbed) pollRate(name string, runs, callers int) variant {
	untilLongestInterval := time.Duration(t.size(11, 0)) * time.Second
	window := time.Duration(t.size(5_000, 100)) * time.Millisecond
	hasAllRequests := func(d *flow.Description) bool { return int(d.Summary.Version) > callers/runs }
	return func(ctx context.Context, got samples) error {
		return withFleet(ctx, t.newDatabase(), echoConfig, func(f *fleet) error {
			m := f.members[0]
			ids := make([]string, runs)
			for i := range ids {
				ids[i] = strconv.Itoa(i)
				if err := m.start(ctx, ids[i], answerForever, flow.Ticket{}); err != nil {
					return err
				}
			}
			group, groupCtx := errgroup.WithContext(ctx)
			group.Go(func() error { return m.askTogether(groupCtx, ids, callers) })
			group.Go(func() error {
				for _, id := range ids {
					if err := m.waitUntil(groupCtx, id, hasAllRequests); err != nil {
						return err
					}
				}
				time.Sleep(untilLongestInterval)
				f.commands.Store(0)
				time.Sleep(window)
				got.add(name, float64(f.commands.Load())/window.Seconds())
				f.launch(ctx)
				return nil
			})
			return group.Wait()
		})
	}
}

const commitsSuffix = " commits"

func measureSetState(ctx context.Context, t *testbed) (samples, error) {
	return runRounds(ctx, t.size(5, 1), []variant{t.stepsCost("state", true), t.stepsCost("none", false)})
}

// stepsCost records the duration and the commits of a run with many short steps.
func (t *testbed) stepsCost(name string, setsState bool) variant {
	config := fleetConfig{workflow: func(c *flow.Context, steps int) (err error) {
		for i := 0; i < steps && err == nil; i++ {
			if setsState {
				c.SetState(i)
			}
			err = flow.Do(c, strconv.Itoa(i), func(context.Context) error { time.Sleep(10 * time.Millisecond); return nil })
		}
		return err
	}}
	return func(ctx context.Context, got samples) error {
		return withFleet(ctx, t.newDatabase(), config, func(f *fleet) error {
			f.launch(ctx)
			time.Sleep(settleTime)
			m := f.members[0]
			start := time.Now()
			handle, err := m.workflow.Start(ctx, name, t.size(200, 3))
			if err == nil {
				_, err = handle.Result(ctx)
			}
			if err != nil {
				return err
			}
			got.add(name, time.Since(start).Seconds())
			d, err := m.engine.Describe(ctx, name)
			if err == nil {
				got.add(name+commitsSuffix, float64(d.Summary.Version))
			}
			return err
		})
	}
}
