package flow_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// crashInMap leaves a run of nine items, of which 0 and 4 are in progress and those between them have succeeded.
func crashInMap(f *fixture, steps *stepJournal, input string) {
	crashed := newFreezingProcess(f)
	start(f, flow.Register(crashed.Engine, "w", func(c *flow.Context, _ string) ([]int, error) {
		return mapOver(c, 9, 2, func(c *flow.Context, i int) error {
			if i == 0 || i == 4 {
				return steps.do(c, fmt.Sprint(i), crashed.freeze)
			}
			return steps.do(c, fmt.Sprint(i))
		})
	}), "run", input)
	require.True(f.t, crashed.drainUntilFrozen(2))
}

// finishFailingMap lets item 0 fail, and returns the results of the Map.
func finishFailingMap(f *fixture, limit int, item func(c *flow.Context, i int) error) (results []int) {
	e := f.engine(flow.Options{})
	flow.Register(e, "w", func(c *flow.Context, _ string) (_ []int, err error) {
		results, err = mapOver(c, 9, limit, func(c *flow.Context, i int) error {
			if i == 0 {
				return errors.New("declined")
			}
			return item(c, i)
		})
		return nil, err
	})
	f.clock.RunUntilIdle(f.t, e)
	f.requireStatus(e, "run", "FAILED")
	return results
}

func TestMapFinishesTheItemsOfACrashedProcessAfterAnError(t *testing.T) {
	addedStep := func(i int) call { return new(stepJournal).step(fmt.Sprint("added ", i)) }
	addedSleep := func(i int) call { return sleepFor(fmt.Sprint(i), time.Hour) }
	nothing := func(int) call { return inOrder() }
	for name, deploy := range map[string]struct {
		limit         int
		before, after func(int) call
	}{
		"same calls":  {2, nothing, nothing},
		"lower limit": {1, nothing, nothing},
		"step before": {2, addedStep, nothing},
		"step after":  {2, nothing, addedStep},
		"sleep after": {2, nothing, addedSleep},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var steps stepJournal
				crashInMap(f, &steps, "")

				results := finishFailingMap(f, deploy.limit, func(c *flow.Context, i int) error {
					return inOrder(deploy.before(i), steps.step(fmt.Sprint(i)), deploy.after(i))(c)
				})

				require.Equal(t, []int{0, 2, 3, 4, 5, 0, 0, 0, 0}, results)
				require.ElementsMatch(t, []string{"0", "1", "2", "3", "4", "4"}, steps.all())
			})
		})
	}
}

func TestFormerLeaseHolderBeginsNoItemOfAStoppedMap(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		former := newFreezingProcess(f)
		start(f, registerFunc(former.Engine, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 2, 1, func(c *flow.Context, i int) error { return steps.do(c, fmt.Sprint(i), former.freeze) })
		}), "run", 0)
		require.True(t, former.drainUntilFrozen(1))
		e := deployFunc(f, func(c *flow.Context) ([]int, error) {
			return mapOver(c, 2, 1, func(*flow.Context, int) error { return errors.New("declined") })
		})
		f.drain(e)
		f.requireStatus(e, "run", "FAILED")

		former.thaw()

		require.Equal(t, []string{"0"}, steps.all())
	})
}

// largeInput lets each commit of a Map cover three further items.
var largeInput = strings.Repeat("x", 3*64<<10)

func TestMapOfALargeRunMayBeginFurtherItemsAfterACrash(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		crashInMap(f, &steps, largeInput)

		results := finishFailingMap(f, 2, func(c *flow.Context, i int) error { return steps.do(c, fmt.Sprint(i)) })

		require.Equal(t, []int{0, 2, 3, 4, 5, 6, 0, 0, 0}, results)
	})
}

func TestMapOfALargeRunCommitsLessOftenAndStopsAtOnce(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		var steps stepJournal
		w := flow.Register(e, "w", func(c *flow.Context, _ string) ([]int, error) {
			return mapOver(c, 30, 1, func(c *flow.Context, i int) error {
				if _ = steps.do(c, fmt.Sprint(i)); i == 12 {
					return errors.Join(flow.Sleep(c, "nap", time.Hour), errors.New("declined"))
				}
				return nil
			})
		})
		versions := map[string]int64{}
		for id, input := range map[string]string{"small": "", "large": largeInput} {
			start(f, w, id, input)
			f.clock.RunUntilIdle(t, e)
			f.requireStatus(e, id, "FAILED")
			versions[id] = f.describe(e, id).Summary.Version
		}

		require.Len(t, steps.all(), 2*13)
		require.Equal(t, int64(12-3), versions["small"]-versions["large"], "commits for the items 1 to 12")
	})
}
