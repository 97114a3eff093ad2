package mongostoretest_test

import (
	"context"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// scheduleApp has a schedule whose times are the given offsets from the clock's start. Each run lasts for sleep. The outcome must
// be want: the times whose runs are stored.
func scheduleApp(opts flow.ScheduleOptions, times []time.Duration, sleep time.Duration, want ...time.Duration) newApp {
	start := new(mongostoretest.Clock).Now()
	next := func(last time.Time) time.Time {
		if i := slices.IndexFunc(times, func(d time.Duration) bool { return start.Add(d).After(last) }); i >= 0 {
			return start.Add(times[i])
		}
		return last.AddDate(1, 0, 0)
	}
	return func(t testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock})
		require.NoError(t, err)
		engine, err := flow.New(store, flow.Options{})
		require.NoError(t, err)
		listRuns := func(ctx context.Context) []mongostore.Summary {
			page, err := engine.Store().List(ctx, mongostore.ListOptions{DefinitionID: "job"})
			if !assert.NoError(t, err) {
				return nil
			}
			return page.Items
		}
		flow.Register(engine, "job", func(c *flow.Context, _ int) (int, error) {
			for _, other := range listRuns(t.Context()) {
				assert.False(t, opts.SkipOverlap && other.ID != c.RunID() && other.FinishedAt.IsZero(), "%s overlaps %s", c.RunID(), other.ID)
			}
			return 0, flow.Sleep(c, "work", sleep)
		}).ScheduleWith("job", next, func(time.Time) int { return 0 }, opts)
		return mongostoretest.App{
			Relays: []mongostoretest.Relay{engine}, RunFor: times[len(times)-1] + 2*time.Minute,
			Outcome: func(ctx context.Context) (any, error) {
				var got []time.Duration
				for _, run := range listRuns(ctx) {
					at, err := time.Parse("job@"+time.RFC3339, run.ID)
					require.NoError(t, err)
					got = append(got, at.Sub(start))
				}
				assert.ElementsMatch(t, want, got)
				return len(got), nil
			},
		}
	}
}

// With CatchUp, the second time passes while the lease of the crashed process expires.
func TestCrashAcceptsScheduleOptions(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "runs a schedule about 150 times")
	const first = 5 * time.Minute
	near, apart := []time.Duration{first, first + time.Second}, []time.Duration{first, 2 * first}
	for name, app := range map[string]newApp{
		"CatchUp":     scheduleApp(flow.ScheduleOptions{CatchUp: time.Hour}, near, 0, near...),
		"SkipOverlap": scheduleApp(flow.ScheduleOptions{SkipOverlap: true}, apart, time.Hour, first),
		"Both":        scheduleApp(flow.ScheduleOptions{SkipOverlap: true, CatchUp: time.Hour}, near, 2*time.Second, near...),
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mongostoretest.CrashAfterEachWrite(t, app)
		})
	}
}
