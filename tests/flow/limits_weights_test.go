package flow_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func costing(cost int) flow.Ticket { return flow.Ticket{Limit: "l", Cost: cost} }

func tokensPerHour(n int) flow.Options {
	return limitOf(flow.Limit{Total: flow.Quota{Rate: n, Per: time.Hour}})
}

func TestCostCountsAgainstRate(t *testing.T) {
	withLimits(t, func(t *testing.T, f *fixture) {
		var runs stepJournal
		e := f.engine(tokensPerHour(100))
		w := registerProcedure(e, "w", func(c *flow.Context) error { return runs.do(c, c.RunID()) })
		for i, cost := range []int{0, 60, 500, 1} {
			_, err := w.Start(f.ctx(), fmt.Sprint(i), 0, flow.StartOptions{Ticket: costing(cost)})
			require.NoError(t, err)
		}

		f.drain(e)
		require.ElementsMatch(t, []string{"0", "1", "2"}, runs.all(), "a ticket above the whole rate needs only a part of it")
		require.Equal(t, 561, statsOf(f, e).Starts)

		f.clock.RunUntilIdle(t, e)
		require.Len(t, runs.all(), 4)
		require.Equal(t, 1, statsOf(f, e).Starts)
	})
}

func TestCostIsPaidByEachAttemptAndIgnoredByConcurrency(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for _, isSplit := range []bool{false, true} {
		t.Run(fmt.Sprint("split=", isSplit), func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				e := f.engine(limitOf(flow.Limit{PerKey: flow.Quota{Concurrency: 1, Rate: 100, Per: time.Hour}}))
				if isSplit {
					splitAtAnySize(f, e)
				}
				var attempts stepJournal
				start(f, registerProcedure(e, "w", func(c *flow.Context) error {
					fail := func(context.Context) error { attempts.add("a"); return errors.New("unavailable") }
					return flow.Do(c, "a", fail, flow.StepOptions{Ticket: costing(40)})
				}), "r", 0)

				f.clock.RunFor(t, 59*time.Minute, e)
				require.Len(t, attempts.all(), 3)
				f.clock.RunFor(t, time.Hour, e)
				require.Len(t, attempts.all(), 6)
			})
		})
	}
}

func TestCostsOfOneKeyShareAnIndexEntry(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		e := f.engine(tokensPerHour(100))
		setConcurrency(f, e, -1)
		start(f, registerProcedure(e, "w", func(c *flow.Context) error {
			return flow.ForEach(c, []int{10, 20, 30}, 3, func(c *flow.Context, i, cost int) error {
				return flow.Do(c, fmt.Sprint(i), func(context.Context) error { return nil }, flow.StepOptions{Ticket: costing(cost)})
			})
		}), "r", 0)
		f.drain(e)

		var stored struct{ Tickets bson.M }
		require.NoError(t, f.client.Database(f.db).Collection("flow_executions").FindOne(f.ctx(), bson.M{"_id": "r"}).Decode(&stored))
		require.EqualValues(t, 3, stored.Tickets["count"])
		require.NotContains(t, stored.Tickets, "others")
	})
}

func TestCostRaisedByADeployIsPaidBeforeTheStepBegins(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		deploy := func(cost int) (*flow.Engine, *flow.Workflow[int, int]) {
			e := f.engine(tokensPerHour(100))
			return e, registerProcedure(e, "w", func(c *flow.Context) error {
				return flow.Do(c, "a", func(context.Context) error { steps.add(c.RunID()); return nil }, flow.StepOptions{Ticket: costing(cost)})
			})
		}
		old, w := deploy(0)
		setConcurrency(f, old, -1)
		for i := range 4 {
			start(f, w, fmt.Sprint(i), 0)
		}
		f.drain(old)

		e, _ := deploy(60)
		require.NoError(t, e.SetQuota(f.ctx(), "l", "", nil))
		f.clock.RunFor(t, 59*time.Minute, e)
		require.Len(t, steps.all(), 2)
		f.clock.RunUntilIdle(t, e)
		require.Len(t, steps.all(), 4)
	})
}
