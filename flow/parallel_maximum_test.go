package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

const maxBranches = 50_000

type branchFunc = func(*flow.Context) error

// branchingCalls make n branches, each of which calls fn.
var branchingCalls = map[string]func(c *flow.Context, n int, fn branchFunc) error{
	"Parallel": func(c *flow.Context, n int, fn branchFunc) error {
		return flow.Parallel(c, slices.Repeat([]branchFunc{fn}, n)...)
	},
	"ForEach": func(c *flow.Context, n int, fn branchFunc) error {
		return flow.ForEach(c, make([]int, n), n, func(c *flow.Context, _, _ int) error { return fn(c) })
	},
	"Map": func(c *flow.Context, n int, fn branchFunc) error {
		_, err := flow.Map(c, fmt.Sprint(n), make([]int, n), n, func(c *flow.Context, _, _ int) (int, error) { return 0, fn(c) })
		return err
	},
}

func TestTooManyBranchesBlockTheRunBeforeAnyBegins(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		var begun atomic.Int64
		count := func(*flow.Context) error { begun.Add(1); return nil }
		for name, argument := range map[string]string{"Parallel": "branches", "ForEach": "limit", "Map": "limit"} {
			start(f, registerProcedure(e, name, func(c *flow.Context) error { return branchingCalls[name](c, maxBranches+1, count) }), name, 0)
			f.drain(e)

			f.requireStatus(e, name, "RETRYING")
			want := name + ": .*" + argument + ".* 50001 branches at once, but the maximum is 50000"
			require.Regexp(t, want, f.describe(e, name).Summary.Outcome)
			require.Empty(t, f.checkpoints(e, name))
		}
		require.Zero(t, begun.Load())
	})
}

func TestMaximumOfBranchesAppliesToEachCall(t *testing.T) {
	mongotest.SkipIfShort(t, "starts many goroutines")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		idle := func(*flow.Context) error { return nil }
		start(f, registerProcedure(e, "w", func(c *flow.Context) (err error) {
			for _, call := range branchingCalls {
				err = errors.Join(err, flow.Parallel(c, func(c *flow.Context) error { return call(c, maxBranches, idle) }))
			}
			manyItems := flow.ForEach(c, make([]int, 2*maxBranches), 10, func(*flow.Context, int, int) error { return nil })
			return errors.Join(err, manyItems)
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
	})
}

func TestRunWithTooManyBranchesContinuesAfterADeploy(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(limit int) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(flow.Options{})
			charge := flow.RegisterAction(e, "charge",
				func(context.Context, int) (int, error) { steps.add("charge"); return 0, nil },
				func(context.Context, int, int) error { steps.add("refund"); return nil },
			)
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				if _, err := charge.Do(c, "charge", 0); err != nil {
					return err
				}
				return flow.ForEach(c, make([]int, maxBranches+1), limit, func(c *flow.Context, i, _ int) error {
					if i > 1 {
						return nil
					}
					return errors.Join(steps.do(c, fmt.Sprint("item ", i)), awaitBareSignal(c, fmt.Sprint(i)))
				})
			})
		}
		e, w := deploy(maxBranches + 1)
		start(f, w, "r", 0)
		require.NoError(t, e.Signal(f.ctx(), "r", "0", nil, ""))
		require.NoError(t, e.Signal(f.ctx(), "r", "1", nil, ""))
		f.drain(e)
		f.requireStatus(e, "r", "RETRYING")

		e, _ = deploy(10)
		f.clock.RunUntilIdle(t, e)

		f.requireStatus(e, "r", "DONE")
		require.ElementsMatch(t, []string{"charge", "item 0", "item 1"}, steps.all())
	})
}
