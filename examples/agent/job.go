package main

import (
	"context"
	"fmt"
	"time"

	"github.com/execstore/mongostore/flow"
)

const (
	initialBudget = 100 // in credits
	userTimeout   = 48 * time.Hour
)

// prices has the credits that a stage costs when it begins.
var prices = map[string]int{"research": 10, "draft": 20, "publish": 5}

// state is the part of a job that any process can read.
type state struct {
	Stage  string `json:"stage"`
	Budget int    `json:"budget"`
	Spent  int    `json:"spent"`
}

// job holds the variables of one run of the agent. Each replay builds it again.
type job struct {
	state
	c         *flow.Context
	names     int
	cancelErr error // is kept because only one call returns ErrCancelled, and a child may complete nevertheless
}

// delegate pays for a stage, and executes it as a child, which is cancelled with this run.
func delegate[In any](j *job, w *flow.Workflow[In, string], in In, u update) (string, error) {
	if j.cancelErr != nil {
		return "", j.cancelErr
	}
	if err := j.spend(prices[u.Stage]); err != nil {
		return "", err
	}
	child, err := flow.StartChild(j.c, w, childID(j.c.RunID(), u.Stage), in)
	if err != nil {
		return "", err
	}
	j.announce(u)
	j.cancelErr = j.await(child, time.Time{})
	return child.Wait(j.c) // also after a cancellation, so that the run ends only once the model has stopped
}

func childID(runID, stage string) string { return runID + "/" + stage }

// spend first waits until the budget covers the price.
func (j *job) spend(price int) error {
	for j.Spent+price > j.Budget {
		j.announce(update{Stage: "budget"})
		if err := flow.Answer(j.c, "budget", userTimeout, j.changeBudget); err != nil {
			return fmt.Errorf("waiting for a higher budget: %w", err)
		}
	}
	j.Spent += price
	return nil
}

func (j *job) changeBudget(credits int) (accepted bool) {
	if credits < j.Spent {
		return false
	}
	j.Budget = credits
	j.c.SetState(j.state)
	return true
}

// review asks the user for an approval. The draft is stored by now, so no retry can replace the text that the user approves.
func (j *job) review() (approved bool, err error) {
	if j.cancelErr != nil {
		return false, j.cancelErr
	}
	j.announce(update{Stage: "review"})
	if err := j.await(flow.OnSignal[bool]("approval"), flow.Now(j.c, "review").Add(userTimeout)); err != nil {
		return false, err
	}
	return flow.WaitForSignal[bool](j.c, "approval", 0)
}

// await answers budget changes until source is ready. A zero deadline means none.
func (j *job) await(source flow.Source, deadline time.Time) error {
	for {
		ready, err := j.selectSource(deadline, flow.OnSignal[int]("budget"), source)
		if err != nil || ready == 1 {
			return err
		}
		if err := flow.Answer(j.c, "budget", 0, j.changeBudget); err != nil {
			return err
		}
	}
}

func (j *job) selectSource(deadline time.Time, sources ...flow.Source) (int, error) {
	name := j.uniqueName(j.Stage)
	if deadline.IsZero() {
		return flow.Select(j.c, name, 0, sources...)
	}
	if j.c.HasCall("now " + name) { // older code read the clock here, and a run must reach all its stored calls
		flow.Now(j.c, name)
	}
	return flow.SelectUntil(j.c, name, deadline, sources...)
}

// announce puts a new stage into the run's state and its stream.
func (j *job) announce(u update) {
	j.Stage = u.Stage
	j.c.SetState(j.state)
	// A step that ignores cancellation and has no limit of attempts returns no error.
	_ = flow.Do(j.c, j.uniqueName("announce "+u.Stage), func(ctx context.Context) error { return flow.Emit(ctx, u) }, mustFinish)
}

// uniqueName numbers a call, because each checkpoint needs its own name.
func (j *job) uniqueName(prefix string) string {
	j.names++
	return fmt.Sprint(prefix, " ", j.names)
}
