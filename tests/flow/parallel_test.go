package flow_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// awaitClosed may be called in any goroutine.
func awaitClosed(f *fixture, event <-chan struct{}) {
	select {
	case <-event:
	case <-f.ctx().Done():
		f.t.Error("timed out waiting for an event")
	}
}

// newRendezvous returns a function that blocks until it has been called n times, and a channel that is closed then.
func newRendezvous(f *fixture, n int) (arrive func(), complete <-chan struct{}) {
	var mu sync.Mutex
	all := make(chan struct{})
	return func() {
		mu.Lock()
		if n--; n == 0 {
			close(all)
		}
		mu.Unlock()
		awaitClosed(f, all)
	}, all
}

func TestParallelWaitsForAllBranchesAndJoinsTheirErrorsInOrder(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		meet, _ := newRendezvous(f, 2)
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.Parallel(c,
				func(c *flow.Context) error {
					return errors.Join(steps.do(c, "a", meet), flow.Sleep(c, "a", 2*time.Hour), errors.New("first"))
				},
				func(c *flow.Context) error { return errors.Join(steps.do(c, "b", meet), errors.New("second")) },
				func(c *flow.Context) error { return errors.Join(flow.Sleep(c, "c", time.Hour), steps.do(c, "c")) },
			)
		}), "r", 0)
		f.drain(e)
		require.Equal(t, "sleep a, sleep c", f.describe(e, "r").Summary.ActivePath)

		f.clock.RunFor(t, time.Hour, e)
		f.requireStatus(e, "r", "WAITING")
		require.ElementsMatch(t, []string{"a", "b", "c"}, steps.all())

		f.clock.RunFor(t, time.Hour, e)
		f.requireStatus(e, "r", "FAILED")
		require.Equal(t, "first\nsecond", f.describe(e, "r").Summary.Outcome)
		require.Len(t, steps.all(), 3)
	})
}

func TestWaitsForOneSignalAreCountedAcrossSuccessiveBranches(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		run := start(f, flow.Register(e, "w", func(c *flow.Context, _ int) (got []int, _ error) {
			receive := func(c *flow.Context) error {
				n, err := flow.WaitForSignal[int](c, "n", 0)
				got = append(got, n)
				return err
			}
			idle := func(*flow.Context) error { return nil }
			err := errors.Join(receive(c), flow.Parallel(c, receive, idle), flow.Parallel(c, idle, receive), receive(c))
			return got, err
		}), "r", 0)
		for n := range 4 {
			require.NoError(t, e.Signal(t.Context(), "r", "n", n, ""))
			f.drain(e)
		}

		f.requireStatus(e, "r", "DONE")
		require.Equal(t, []int{0, 1, 2, 3}, result(f, run))
	})
}

func TestForEachGivesEachBranchEveryNthItemUntilItsFirstError(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var branches [3]stepJournal
		meet, _ := newRendezvous(f, len(branches))
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.ForEach(c, []string{"a", "b", "c", "d", "e", "f", "g", "h"}, len(branches), func(c *flow.Context, i int, item string) error {
				err := flow.Do(c, item, func(context.Context) error {
					meet()
					if branches[i%3].add(item); item == "e" {
						return mongostore.Permanent(errors.New("rejected"))
					}
					return nil
				})
				return errors.Join(err, flow.Sleep(c, item, time.Minute))
			})
		}), "r", 0)
		f.drain(e)
		require.Equal(t, "sleep a, sleep b, sleep c", f.describe(e, "r").Summary.ActivePath)
		f.clock.RunUntilIdle(t, e)

		require.Equal(t, [][]string{{"a", "d", "g"}, {"b", "e"}, {"c", "f"}}, [][]string{branches[0].all(), branches[1].all(), branches[2].all()})
		require.Equal(t, `flow: step "e" failed: rejected`, f.describe(e, "r").Summary.Outcome)
	})
}

func TestForEachAcceptsFewerItemsThanItsLimit(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			visit := func(c *flow.Context, i int, item string) error { return steps.do(c, fmt.Sprint(i, item)) }
			return errors.Join(flow.Parallel(c), flow.ForEach(c, nil, 1, visit), flow.ForEach(c, []string{"a", "b"}, 1<<30, visit))
		}), "r", 0)
		f.drain(e)

		f.requireStatus(e, "r", "DONE")
		require.ElementsMatch(t, []string{"0a", "1b"}, steps.all())
	})
}

func TestBugInABranchBlocksTheRun(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		for cause, call := range map[string]func(*flow.Context) error{
			"limit": func(c *flow.Context) error {
				return flow.ForEach(c, []int{1}, 0, func(*flow.Context, int, int) error { return nil })
			},
			"fn":          func(c *flow.Context) error { return flow.ForEach(c, []int{1}, 1, nil) },
			"branches[0]": func(c *flow.Context) error { return flow.Parallel(c, nil) },
			"panic: boom": func(c *flow.Context) error { return flow.Parallel(c, func(*flow.Context) error { panic("boom") }) },
			"another branch": func(c *flow.Context) error {
				return flow.Parallel(c, func(*flow.Context) error { return steps.do(c, "outer") })
			},
		} {
			start(f, registerProcedure(e, cause, func(c *flow.Context) error { return errors.Join(call(c), steps.do(c, "after")) }), cause, 0)
			f.drain(e)

			f.requireStatus(e, cause, "RETRYING")
			require.Contains(t, f.describe(e, cause).Summary.Outcome, cause)
		}
		require.Empty(t, steps.all())
	})
}
