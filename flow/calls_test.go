package flow_test

import (
	"errors"
	"time"

	"github.com/execstore/mongostore/flow"
)

// call is a part of a workflow function. The helpers in this file compose such parts.
type call = func(*flow.Context) error

// inOrder makes the calls until one returns an error.
func inOrder(calls ...call) call {
	return func(c *flow.Context) error {
		for _, call := range calls {
			if err := call(c); err != nil {
				return err
			}
		}
		return nil
	}
}

func (j *stepJournal) step(name string) call {
	return func(c *flow.Context) error { return j.do(c, name) }
}

// order charges, makes the calls, and refunds if one of them returns an error.
func (j *stepJournal) order(afterCharge ...call) call {
	return inOrder(j.step("charge"), func(c *flow.Context) error {
		err := inOrder(afterCharge...)(c)
		if err != nil {
			err = errors.Join(err, j.do(c, "refund"))
		}
		return err
	})
}

func sleepFor(name string, d time.Duration) call {
	return func(c *flow.Context) error { return flow.Sleep(c, name, d) }
}

func waitFor(name string) call {
	return func(c *flow.Context) error { return awaitBareSignal(c, name) }
}

func inParallel(branches ...call) call {
	return func(c *flow.Context) error { return flow.Parallel(c, branches...) }
}

func deployCall(f *fixture, fn call) *flow.Engine {
	return deployFunc(f, func(c *flow.Context) (int, error) { return 0, fn(c) })
}

func startCall(f *fixture, fn call) *flow.Engine {
	e, _ := startFunc(f, func(c *flow.Context) (int, error) { return 0, fn(c) })
	return e
}
