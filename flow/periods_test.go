package flow_test

import (
	"cmp"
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
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
)

const (
	subscriptionMonth   = 30 * 24 * time.Hour
	checkpointsPerMonth = 5
)

// subscription is the run "r", which charges, sends an invoice, sleeps and continues as new. Its input is the number of the month.
type subscription struct {
	*fixture
	e     *flow.Engine
	w     intWorkflow
	month time.Duration
}

func deploySubscription(f *fixture, e *flow.Engine, month time.Duration) subscription {
	charge := flow.RegisterAction(e, "charge", func(_ context.Context, n int) (string, error) { return fmt.Sprint("receipt ", n), nil },
		func(context.Context, int, string) error { return nil })
	return subscription{f, e, flow.Register(e, "subscription", func(c *flow.Context, n int) (int, error) {
		if _, err := charge.Do(c, "charge", n); err != nil {
			return 0, err
		}
		flow.Keep(c)
		_, err := flow.Step(c, "invoice", func(context.Context) (int, error) { return 100 * n, nil })
		if err := errors.Join(err, flow.Sleep(c, "month", month)); err != nil {
			return 0, err
		}
		return 0, flow.ContinueAsNew(n + 1)
	}), month}
}

// subscribe executes the run until it sleeps in its first month.
func subscribe(f *fixture, e *flow.Engine, month time.Duration) subscription {
	s := deploySubscription(f, e, month)
	start(f, s.w, "r", 1)
	f.drain(e)
	return s
}

func (s subscription) endMonths(n int) {
	for range n {
		s.clock.Advance(s.month)
		s.drain(s.e)
	}
}

// requireMonth checks everything that DescribePeriod shows of the ended month n.
func (s subscription) requireMonth(n int, subscribedAt time.Time) {
	s.t.Helper()
	t, d := s.t, s.describePeriod(s.e, n)
	began := subscribedAt.Add(time.Duration(n-1) * s.month)
	require.Equal(t, n, d.Period)
	require.Zero(t, d.MissingCheckpoints)
	require.Empty(t, d.Pending)
	require.Equal(t, []string{"action charge", "step charge", "keep charge", "step invoice", "sleep month"}, namesOfCheckpoints(d))
	require.Equal(t, []flow.ActionInfo{{Step: "charge", Action: "charge", State: "kept"}}, d.Actions)
	require.Equal(t, n, valueOfCheckpoint[int](t, d.Checkpoints[0]))
	require.Equal(t, fmt.Sprint("receipt ", n), valueOfCheckpoint[string](t, d.Checkpoints[1]))
	require.Equal(t, 100*n, valueOfCheckpoint[int](t, d.Checkpoints[3]))
	require.Equal(t, began, d.Checkpoints[3].At)
	require.Equal(t, began.Add(s.month), d.Checkpoints[4].At)
	require.Equal(t, s.month, d.Checkpoints[4].Duration)
	require.Contains(t, d.EndedPeriods,
		flow.Period{Number: n, StartedAt: began, EndedAt: began.Add(s.month), EndedBy: "ContinueAsNew", Workflow: "subscription"})
}

func (f *fixture) describePeriod(e *flow.Engine, number int) *flow.Description {
	f.t.Helper()
	d, err := e.DescribePeriod(f.ctx(), "r", number)
	require.NoError(f.t, err)
	return d
}

// requirePeriods requires that the run "r" lists exactly these periods, that each is complete, and that no other checkpoints are stored.
func (f *fixture) requirePeriods(e *flow.Engine, want ...int) {
	f.t.Helper()
	current := f.describe(e, "r")
	var numbers []int
	checkpoints := len(current.Checkpoints)
	for _, period := range current.EndedPeriods {
		d := f.describePeriod(e, period.Number)
		require.Zero(f.t, d.MissingCheckpoints, "period %d", period.Number)
		numbers, checkpoints = append(numbers, period.Number), checkpoints+len(d.Checkpoints)
	}
	require.Equal(f.t, want, numbers)
	run, err := e.Store().Inspect(f.ctx(), "r")
	require.NoError(f.t, err)
	carried := strings.Count(string(run.Data), `"last_checkpoint":`)
	require.Equal(f.t, checkpoints, countStoredCheckpoints(f, "r")+carried)
}

func (f *fixture) requirePeriodNotKept(e *flow.Engine, numbers ...int) {
	f.t.Helper()
	for _, number := range numbers {
		_, err := e.DescribePeriod(f.ctx(), "r", number)
		require.ErrorIs(f.t, err, mongostore.ErrNotFound, "period %d", number)
	}
}

func namesOfCheckpoints(d *flow.Description) (names []string) {
	for _, cp := range d.Checkpoints {
		names = append(names, cp.Name)
	}
	return names
}

func valueOfCheckpoint[T any](t *testing.T, cp flow.Checkpoint) (value T) {
	t.Helper()
	require.NoError(t, cp.Decode(&value))
	return value
}

func TestSubscriptionKeepsItsLatestPeriods(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		months, kept, began := mongotest.Scale(t, 24, 2), mongotest.Scale(t, 12, 1), f.clock.Now()
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: kept}), subscriptionMonth)

		s.endMonths(months)

		current := f.describe(s.e, "r")
		require.Equal(t, months+1, current.Period)
		require.Len(t, current.EndedPeriods, kept)
		for i, period := range current.EndedPeriods {
			require.Equal(t, months-kept+1+i, period.Number)
			s.requireMonth(period.Number, began)
		}
		for number := range months - kept + 1 {
			f.requirePeriodNotKept(s.e, number)
		}
		f.requirePeriodNotKept(s.e, months+2)
		require.Equal(t, kept*checkpointsPerMonth+len(current.Checkpoints), countStoredCheckpoints(f, "r"))
		require.Equal(t, current, f.describePeriod(s.e, current.Period))
	})
}

// commandsPerWake returns the commands of each Drain that wakes the run, with its polls. The months are short, so that no
// hourly cleanup is due.
func commandsPerWake(f *fixture, opts flow.Options, months int) (counts []int) {
	e, rec := engineWithRecorder(f, opts)
	s := subscribe(f, e, time.Second)
	for range months {
		rec.Reset()
		s.endMonths(1)
		counts = append(counts, len(slices.DeleteFunc(rec.Commands(), func(c mongotest.Command) bool {
			return !slices.Contains([]string{"flow_executions", "flow_checkpoints"}, c.Body.Index(0).Value().StringValue())
		})))
	}
	return counts
}

func TestKeepingAPeriodCostsOneCommand(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		without := commandsPerWake(f, flow.Options{}, 4)
		with := commandsPerWake(newFixture(t, f.server), flow.Options{KeepPeriods: 12}, 16)

		t.Logf("commands per wake: %v by default, %v until 12 periods are kept, and then %v", without, with[:12], with[12:])
		require.LessOrEqual(t, slices.Min(with[:12]), slices.Min(without), "nothing is deleted until the list is full")
		require.LessOrEqual(t, slices.Min(with[12:]), slices.Min(without)+1, "one command keeps the input")
	})
}

func TestNoPeriodIsKeptByDefault(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, rec := engineWithRecorder(f, flow.Options{})
		s := subscribe(f, e, time.Second)

		s.endMonths(2)

		require.NotContains(t, fmt.Sprint(rec.Commands()), "period_input")
		f.requirePeriods(s.e)
		f.requirePeriodNotKept(s.e, 1, 2)
		require.Equal(t, 3, f.describe(s.e, "r").Period)
		for _, member := range []string{"keep_periods", "ended_periods", "orphans"} {
			require.NotContains(t, snapshotFields(f, s.e, "r"), member)
		}
	})
}

// registerCounter registers a workflow whose only step returns how often it has been executed. The run then waits for the signal "item".
func registerCounter(e *flow.Engine, calls *stepJournal) intWorkflow {
	return flow.Register(e, "counter", func(c *flow.Context, _ int) (int, error) {
		n, err := flow.Step(c, "count", func(context.Context) (int, error) { calls.add("count"); return len(calls.all()), nil })
		return n, errors.Join(err, awaitBareSignal(c, "item"))
	})
}

func finishCounter(f *fixture, e *flow.Engine) {
	f.t.Helper()
	require.NoError(f.t, e.Signal(f.ctx(), "r", "item", "x", ""))
	f.drain(e)
	f.requireStatus(e, "r", "DONE")
}

func rewindPaused(f *fixture, e *flow.Engine, from string, except ...string) {
	f.t.Helper()
	_, err := e.Store().Pause(f.ctx(), "r")
	require.NoError(f.t, err)
	require.NoError(f.t, e.Rewind(f.ctx(), "r", from, except...))
	_, err = e.Store().Resume(f.ctx(), "r")
	require.NoError(f.t, err)
}

func TestRerunAndRewindEndAPeriod(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, opts := range map[string]flow.Options{"CallerWithOption": {KeepPeriods: 3}, "CallerWithoutOption": {}} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				worker, caller := f.engine(flow.Options{KeepPeriods: 3}), f.engine(opts)
				registerCounter(worker, new(stepJournal))
				w := registerCounter(caller, nil)
				start(f, w, "r", 0)
				rerunRun := func() { startWith(f, w, "r", rerun) }
				for i, end := range []struct {
					by   string
					call func()
					kept []int
				}{
					{"Rerun", rerunRun, []int{1}},
					{"Rewind", func() { rewindPaused(f, caller, "step count") }, []int{1, 2}},
					{"Rerun", func() { signalWithStart(f, w, "a") }, []int{1, 2, 3}},
					{"Rerun", rerunRun, []int{1, 2, 3, 4}},
				} {
					if f.drain(worker); f.describe(worker, "r").Summary.Status != "DONE" {
						finishCounter(f, worker)
					}
					began := f.clock.Now()
					ended := f.clock.Advance(time.Minute)

					end.call()

					f.drain(worker)
					f.requirePeriods(caller, end.kept...)
					d := f.describePeriod(caller, i+1)
					require.Equal(t, flow.Period{Number: i + 1, StartedAt: began, EndedAt: ended, EndedBy: end.by, Status: "DONE", Workflow: "counter"},
						d.EndedPeriods[len(end.kept)-1])
					require.Equal(t, []string{"step count", "signal item#1"}, namesOfCheckpoints(d))
					require.Equal(t, i+1, valueOfCheckpoint[int](t, d.Checkpoints[0]))
				}
			})
		})
	}
}

func TestStartOverEndsAPeriod(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		worker := f.engine(flow.Options{})
		w := registerCounter(f.engine(flow.Options{}), nil)
		registerCounter(worker, new(stepJournal))
		for _, item := range []string{"a", "b", "c", "d"} { // each run reads one, and starts over
			signalWithStart(f, w, item)
		}

		f.drain(worker)

		f.requireStatus(worker, "r", "DONE")
		f.requirePeriods(worker, 1, 2, 3)
		for number, item := range map[int]string{2: "b", 3: "c", 4: "d"} {
			d := f.describePeriod(worker, number)
			require.Equal(t, number, valueOfCheckpoint[int](t, d.Checkpoints[0]))
			require.Equal(t, item, valueOfCheckpoint[string](t, d.Checkpoints[1]))
		}
		now := f.clock.Now()
		require.Equal(t, flow.Period{Number: 3, StartedAt: now, EndedAt: now, EndedBy: "Rerun", Status: "DONE", Workflow: "counter"},
			f.describe(worker, "r").EndedPeriods[2])
	})
}

func TestEndedPeriodShowsItsFailureAndItsUndoneActions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := newSaga(f)
		s.begin(s.charge("book"), func(c *flow.Context) error { return declineStep(c, "ship") })
		failed := f.describe(s.e, "r")

		startWith(f, s.w, "r", rerun)

		d := f.describePeriod(s.e, 1)
		require.Equal(t, "FAILED", d.EndedPeriods[0].Status)
		require.Equal(t, "RUNNING", d.Summary.Status)
		require.Equal(t, failed.Checkpoints, d.Checkpoints)
		require.Equal(t, []flow.ActionInfo{{Step: "book", Action: "charge", State: "undone"}}, d.Actions)
	})
}

func TestRerunInATransactionEndsAPeriodOnlyIfItCommits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerCounter(e, new(stepJournal))
		for range 2 {
			startWith(f, w, "r", rerun)
			finishCounter(f, e)
		}
		rerunAndReturn := func(outcome error) error {
			return inUserTransaction(f, func(ctx context.Context) error {
				_, err := w.Start(ctx, "r", 0, rerun)
				return cmp.Or(err, outcome)
			})
		}

		require.ErrorIs(t, rerunAndReturn(errOrderRejected), errOrderRejected)
		f.drain(e)
		f.requirePeriods(e, 1)
		require.Equal(t, 4, countStoredCheckpoints(f, "r"))

		require.NoError(t, rerunAndReturn(nil))
		f.drain(e)
		f.requirePeriods(e, 1, 2)
		require.Equal(t, 5, countStoredCheckpoints(f, "r"))
	})
}

func TestCrashAfterContinueAsNewLeavesNoDroppedPeriod(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		opts := flow.Options{KeepPeriods: 1}
		s := subscribe(f, f.engine(opts), time.Second)
		s.endMonths(1)
		crashing, proxy := engineBehindProxy(f, opts)
		deploySubscription(f, crashing, s.month)
		ctx, crash := context.WithCancel(f.ctx())
		defer crash()
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if commandTarget(m.Request) == "delete flow_checkpoints" {
				crash()
			}
			if ctx.Err() != nil {
				return mongotest.Reject(unauthorizedCode) // unlike a cut connection, this is not retried
			}
			return mongotest.Pass
		})
		f.clock.Advance(s.month)
		_, err := crashing.Drain(ctx)
		require.Error(t, err)
		require.Equal(t, 3, f.describe(s.e, "r").Period)
		require.Equal(t, 2*checkpointsPerMonth, countStoredCheckpoints(f, "r"))

		f.clock.Advance(time.Minute) // the lease expires, but no hourly cleanup is due
		f.drain(s.e)

		f.requirePeriods(s.e, 2)
		require.NotContains(t, snapshotFields(f, s.e, "r"), "orphans")
	})
}

const unauthorizedCode = 13

// textsLikePeriods could mislead the server's search of a snapshot's text for the list of periods.
var textsLikePeriods = []string{"plain", `"ended_periods":[`, `"ended_periods":[{"gen":"0123456789abcdef01234567"}]`, "]", "ended_periods"}

// startWithTextsLikePeriods starts a run for each text, which it has in its input, labels, state and an unread signal. The run continues as
// new twice, and then waits.
func startWithTextsLikePeriods(f *fixture, e *flow.Engine) (ids []string) {
	type input struct {
		EndedPeriods []string `json:"ended_periods"`
		Period       int
	}
	w := flow.Register(e, "w", func(c *flow.Context, in input) (input, error) {
		c.SetState(in)
		if err := new(stepJournal).do(c, "work"); err != nil || in.Period == 3 {
			return in, errors.Join(err, awaitBareSignal(c, "end"))
		}
		return in, flow.ContinueAsNew(input{in.EndedPeriods, in.Period + 1})
	})
	for i, text := range textsLikePeriods {
		id, in := fmt.Sprint(i), input{[]string{text}, 1}
		_, err := w.Start(f.ctx(), id, in, flow.StartOptions{Labels: map[string]string{"note": text, "ended_periods": "[" + text}})
		require.NoError(f.t, err)
		require.NoError(f.t, e.Signal(f.ctx(), id, text, in, text))
		ids = append(ids, id)
	}
	f.drain(e)
	return ids
}

func TestKeptPeriodsOutliveTheScanAndArePurgedWithTheirRun(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, began := f.engine(flow.Options{KeepPeriods: 2, Retention: time.Hour}), f.clock.Now()
		ids := startWithTextsLikePeriods(f, e)
		scanner, rec := engineWithRecorder(f, flow.Options{Retention: time.Hour}) // without the option
		for _, d := range []time.Duration{2 * time.Hour, fullScanInterval} {
			insertOrphanedCheckpoints(f, "orphan", began, 1)
			f.clock.Advance(d)
			f.drain(scanner)
			require.Zero(t, countStoredCheckpoints(f, "orphan"), "the scan has not covered the periods")
		}
		for _, id := range ids {
			require.Equal(t, 3, countStoredCheckpoints(f, id), id)
			require.NoError(t, e.Signal(f.ctx(), id, "end", 0, ""))
		}
		for _, find := range commandsTo(rec, "find flow_executions") {
			require.NotEqual(t, bson.TypeString, find.Lookup("filter", "_id").Type, "the search has missed a period, so its run is loaded")
		}
		f.drain(e)

		f.clock.Advance(2 * time.Hour) // the next scan does not reach back to the periods
		f.drain(scanner)

		for _, id := range ids {
			requireRunDeleted(f, e, id)
		}
	})
}

func TestKeptPeriodsAreDeletedWithTheirRun(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for name, remove := range map[string]func(*fixture, *flow.Engine) error{
		"Delete": func(f *fixture, e *flow.Engine) error { return e.Delete(f.ctx(), "r") },
		"Purge": func(f *fixture, e *flow.Engine) error {
			_, err := e.Store().Purge(f.ctx(), mongostore.PurgeOptions{FinishedBefore: f.clock.Advance(time.Minute)})
			return err
		},
	} {
		for state, isRerun := range map[string]bool{"Terminated": false, "TerminatedBeforeTheRerunBegan": true} {
			t.Run(name+state, func(t *testing.T) {
				onAnyServer(t, func(t *testing.T, f *fixture) {
					s := subscribe(f, f.engine(flow.Options{KeepPeriods: 2}), time.Second)
					s.endMonths(2)
					require.NoError(t, s.e.Terminate(f.ctx(), "r", ""))
					if isRerun { // drops the first period, which no activation then deletes
						startWith(f, s.w, "r", rerun)
						require.NoError(t, s.e.Terminate(f.ctx(), "r", ""))
					}
					f.drain(s.e)

					require.NoError(t, remove(f, f.engine(flow.Options{})))

					requireRunDeleted(f, s.e, "r")
					f.requirePeriodNotKept(s.e, 2)
				})
			})
		}
	}
}

func TestReplayReadsNoKeptPeriod(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		opts := flow.Options{KeepPeriods: 5}
		s, began := subscribe(f, f.engine(opts), time.Second), f.clock.Now()
		s.endMonths(2)
		periods := snapshotFields(f, s.e, "r")["ended_periods"].([]any)
		require.Len(t, periods, 2)
		e, rec := engineWithRecorder(f, opts) // has no cached checkpoints
		s = deploySubscription(f, e, s.month)

		require.NoError(t, e.CheckReplay(f.ctx(), "r"))
		s.endMonths(1)

		reads := fmt.Sprint(commandsTo(rec, "find flow_checkpoints"))
		require.Contains(t, reads, periods[1].(map[string]any)["next"], "the current period was not read")
		for _, period := range periods {
			require.NotContains(t, reads, period.(map[string]any)["gen"])
		}
		s.requireMonth(3, began)
	})
}

func TestSchedulesKeepNoPeriods(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, runs := f.engine(flow.Options{KeepPeriods: 5}), new(stepJournal)
		c := newCalendar(f, e)
		flow.Register(e, "tick", func(c *flow.Context, _ time.Time) (int, error) { return 0, runs.do(c, "tick") }).
			Schedule("tick", scheduleEvery(time.Hour), scheduledTime)
		c.set(hourly)
		requireNoPeriods := func() {
			for _, id := range []string{"schedule tick", acmeSchedule} {
				d := f.describe(e, id)
				require.Empty(t, d.EndedPeriods, id)
				require.Len(t, d.Checkpoints, countStoredCheckpoints(f, id), id)
			}
		}

		c.runFor(2*time.Hour + time.Minute)
		c.requireRuns("01:00", "02:00")
		require.Len(t, runs.all(), 2)
		requireNoPeriods()

		require.NoError(t, e.Terminate(f.ctx(), "schedule tick", ""))
		require.NoError(t, e.RestartSchedule(f.ctx(), "tick"))
		c.delete()
		f.drain(e)
		c.set(halfPast)
		f.drain(e)
		requireNoPeriods()
	})
}

func TestLoweredKeepPeriodsAppliesAtTheEndOfAPeriod(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 3}), time.Second)
		s.endMonths(3)
		f.requirePeriods(s.e, 1, 2, 3)

		for _, deploy := range []struct {
			keepPeriods int
			want        []int
		}{{2, []int{3, 4}}, {0, nil}, {3, []int{6}}} {
			deploySubscription(f, f.engine(flow.Options{KeepPeriods: deploy.keepPeriods}), s.month).endMonths(1)
			f.requirePeriods(s.e, deploy.want...)
		}
	})
}

func TestDescribePeriodCountsMissingCheckpoints(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 3}), time.Second)
		s.endMonths(1)
		rewindPaused(f, s.e, "step invoice")
		f.drain(s.e)
		require.NoError(t, s.e.Terminate(f.ctx(), "r", ""))
		startWith(f, s.w, "r", rerun)
		f.requirePeriods(s.e, 1, 2, 3)
		requireMissing := func(filter bson.M, want ...int) {
			_, err := f.client.Database(f.db).Collection("flow_checkpoints").DeleteMany(f.ctx(), filter)
			require.NoError(t, err)
			for i, missing := range want {
				require.Equal(t, missing, f.describePeriod(s.e, i+1).MissingCheckpoints, "period %d", i+1)
			}
		}

		requireMissing(bson.M{"_id.name": bson.M{"$in": bson.A{"action charge", "sleep month"}}}, 2, 1, 1)
		requireMissing(bson.M{}, 5, 4, 4)
	})
}

func TestPeriodsRejectInvalidArgumentsAndDamage(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 100})
		for _, n := range []int{-1, 101} {
			_, err := flow.New(storetest.New(t, f.client, mongostore.Config{Database: f.db}), flow.Options{KeepPeriods: n})
			requireInvalidField(t, err, "Options.KeepPeriods")
		}
		silent := silentEngine(f, mongostore.Config{})
		for _, id := range invalidNames {
			_, err := silent.DescribePeriod(f.ctx(), id, 1)
			requireInvalidField(t, err, "id")
		}
		f.requirePeriodNotKept(e, 1)

		subscribe(f, e, time.Second).endMonths(1)
		f.requirePeriodNotKept(e, -1, 0, 3)
		patchSnapshot(f, e, "r", func(fields map[string]any) { fields["ended_periods"] = "damaged" })
		_, err := e.DescribePeriod(f.ctx(), "r", 1)
		require.ErrorIs(t, err, mongostore.ErrDamaged)
	})
}

func inputOfPeriod[T any](f *fixture, e *flow.Engine, number int) (input T) {
	f.t.Helper()
	require.NoError(f.t, f.describePeriod(e, number).DecodeInput(&input), "period %d", number)
	return input
}

// registerCountdown registers a workflow that makes the calls in each period, and continues as new until its input has one letter.
func registerCountdown(e *flow.Engine, calls ...call) *flow.Workflow[string, int] {
	return flow.Register(e, "countdown", func(c *flow.Context, in string) (int, error) {
		if err := inOrder(calls...)(c); err != nil || len(in) == 1 {
			return 0, err
		}
		return 0, flow.ContinueAsNew(in[1:])
	})
}

// withAndWithoutCheckpoints covers both places of an input: a checkpoint, and a document of its own.
func withAndWithoutCheckpoints(t *testing.T, test func(t *testing.T, f *fixture, calls ...call)) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	emit := func(c *flow.Context) error {
		return flow.Do(c, "emit", func(ctx context.Context) error { return flow.Emit(ctx, "item") })
	}
	for name, calls := range map[string][]call{"WithCheckpoints": {emit, new(stepJournal).step("work")}, "WithoutCheckpoints": nil} {
		t.Run(name, func(t *testing.T) { withTransactions(t, func(t *testing.T, f *fixture) { test(t, f, calls...) }) })
	}
}

func TestContinueAsNewKeepsThePeriodsInput(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 1}), time.Second)

		s.endMonths(1)

		require.Equal(t, 1, inputOfPeriod[int](f, s.e, 1))
		require.Equal(t, 2, inputOfPeriod[int](f, s.e, 2))
		require.ErrorIs(t, f.describePeriod(s.e, 1).DecodeInput(new(string)), mongostore.ErrDamaged)
	})
}

func TestRerunKeepsThePeriodsInput(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		worker := f.engine(flow.Options{KeepPeriods: 10})
		caller := f.engine(flow.Options{})
		registerCountdown(worker, calls...)
		w := registerCountdown(caller)
		rerunWith := func(ctx context.Context, in string) error { _, err := w.Start(ctx, "r", in, rerun); return err }
		signalWith := func(ctx context.Context, in string) error {
			_, err := w.SignalWithStart(ctx, "r", in, "go", 0, "")
			return err
		}
		inputs := []string{"a"}
		start(f, w, "r", "a")
		for _, end := range []func(context.Context, string) error{rerunWith, signalWith} {
			for _, isInTransaction := range []bool{false, true} {
				f.drain(worker)
				next := fmt.Sprint(len(inputs))
				if isInTransaction {
					require.NoError(t, inUserTransaction(f, func(ctx context.Context) error { return end(ctx, next) }))
				} else {
					require.NoError(t, end(f.ctx(), next))
				}
				inputs = append(inputs, next)
			}
		}

		for i, input := range inputs {
			require.Equal(t, input, inputOfPeriod[string](f, caller, i+1))
		}
		require.Len(t, f.describePeriod(caller, 1).Checkpoints, len(calls))
	})
}

func TestAbortedRerunLeavesThePeriodAsItWas(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engine(flow.Options{KeepPeriods: 1})
		w := registerCountdown(e, calls...)
		start(f, w, "r", "a")
		f.drain(e)
		before := f.describe(e, "r")

		require.ErrorIs(t, inUserTransaction(f, func(ctx context.Context) error {
			_, err := w.Start(ctx, "r", "b", rerun)
			require.NoError(t, err)
			return errOrderRejected
		}), errOrderRejected)

		require.Equal(t, before, f.describe(e, "r"))
		_, err := w.Start(f.ctx(), "r", "c", rerun)
		require.NoError(t, err)
		require.Equal(t, "a", inputOfPeriod[string](f, e, 1))
	})
}

func TestStartOverKeepsThePeriodsInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 5})
		w := registerCountdown(e, waitFor("item"))
		for range 4 { // each period reads one
			_, err := w.SignalWithStart(f.ctx(), "r", "ab", "item", "x", "")
			require.NoError(t, err)
		}

		f.drain(e)

		require.Equal(t, "Rerun", f.describe(e, "r").EndedPeriods[1].EndedBy)
		for i, input := range []string{"ab", "b", "ab", "b"} {
			require.Equal(t, input, inputOfPeriod[string](f, e, i+1))
		}
	})
}

func TestRewindKeepsThePeriodsInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 2}), time.Second)

		rewindPaused(f, f.engine(flow.Options{}), "step invoice")
		f.drain(s.e)
		s.endMonths(1)

		for i, month := range []int{1, 1, 2} {
			require.Equal(t, month, inputOfPeriod[int](f, s.e, i+1))
		}
	})
}

func TestPeriodDoesNotEndBeforeItsInputIsStored(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		opts := flow.Options{KeepPeriods: 2}
		e := f.engine(opts)
		start(f, registerCountdown(e, calls...), "r", "ab")
		crashing, proxy := engineBehindProxy(f, opts)
		w := registerCountdown(crashing, calls...)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if strings.Contains(m.Request.String(), "period_input") {
				return mongotest.Reject(unauthorizedCode)
			}
			return mongotest.Pass
		})

		_, _ = crashing.Drain(f.ctx())
		require.Equal(t, 1, f.describe(e, "r").Period)
		f.clock.Advance(time.Minute)
		f.drain(e)
		_, err := w.Start(f.ctx(), "r", "c", rerun)

		require.Error(t, err)
		require.Equal(t, 2, f.describe(e, "r").Period)
		require.Equal(t, "ab", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodsInputIsWrittenOnceDespiteConflicts(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var writes atomic.Int64
		sender := f.engine(flow.Options{})
		client := clientWithCommandHook(f, "update flow_checkpoints", func() {
			if writes.Add(1) < 3 {
				f.expectNoError(sender.Signal(f.ctx(), "r", "other", 0, ""))
			}
		})
		e := f.engineOn(client, mongostore.Config{Clock: f.clock}, flow.Options{KeepPeriods: 1})
		start(f, registerCountdown(e, new(stepJournal).step("work")), "r", "ab")

		f.drain(e)

		require.EqualValues(t, 1, writes.Load())
		require.Equal(t, "ab", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodsInputIsDeletedWithItsPeriod(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engine(flow.Options{KeepPeriods: 1, Retention: time.Hour})
		w := registerCountdown(e, calls...)
		countInputs := func() int { return len(dumpDatabase(f).search("period_input")) }
		passRetention := func() error {
			f.clock.Advance(fullScanInterval)
			_, err := e.Drain(f.ctx())
			return err
		}
		for name, remove := range map[string]func() error{
			"Erase": func() error { return e.Erase(f.ctx(), "r") }, "Delete": func() error { return e.Delete(f.ctx(), "r") },
			"retention": passRetention,
			"orphan scan": func() error {
				_, err := f.client.Database(f.db).Collection("flow_executions").DeleteOne(f.ctx(), bson.M{"_id": "r"})
				require.NoError(t, err)
				return passRetention()
			},
		} {
			start(f, w, "r", "abcd")
			f.drain(e)
			require.Equal(t, 1, countInputs(), "the dropped periods have left an input")

			require.NoError(t, remove(), name)

			require.Zero(t, countInputs(), name)
		}
	})
}

func TestPeriodsInputOutlivesTheScan(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engine(flow.Options{KeepPeriods: 1, Retention: time.Hour})
		w := registerCountdown(e, calls...)
		start(f, w, "r", "a")
		f.drain(e)
		_, err := w.Start(f.ctx(), "r", "b", flow.StartOptions{Rerun: true, At: f.clock.Now().Add(2 * fullScanInterval)})
		require.NoError(t, err)

		f.clock.Advance(fullScanInterval)
		f.drain(e)

		require.Equal(t, "a", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodsInputIsEncodedByTheCodec(t *testing.T) {
	withAndWithoutCheckpoints(t, func(t *testing.T, f *fixture, calls ...call) {
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: gobCodec{}}, flow.Options{KeepPeriods: 1})
		if len(calls) > 0 {
			calls = []call{func(c *flow.Context) error { flow.Now(c, "now"); return nil }}
		}
		start(f, flow.Register(e, "w", func(c *flow.Context, in string) (string, error) {
			if err := inOrder(calls...)(c); err != nil || in == "last" {
				return "", err
			}
			return "", flow.ContinueAsNew("last")
		}), "r", "first")

		f.drain(e)

		require.Equal(t, "first", inputOfPeriod[string](f, e, 1))
		require.Error(t, f.describePeriod(f.engine(flow.Options{}), 1).DecodeInput(new(string)), "the input is stored as JSON")
	})
}

func TestLargestInputIsKeptBesideTheLargestCheckpoint(t *testing.T) {
	mongotest.SkipIfShort(t, "moves large documents")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 1})
		input := strings.Repeat("i", 4<<20-2)
		start(f, flow.Register(e, "w", func(c *flow.Context, in string) (int, error) {
			if in == "" {
				return 0, nil
			}
			_, _ = flow.Step(c, "large", func(context.Context) (string, error) { return strings.Repeat("r", 15<<20-2), nil })
			return 0, flow.ContinueAsNew("")
		}), "r", input)

		f.drain(e)

		require.Zero(t, strings.Compare(input, inputOfPeriod[string](f, e, 1))) // Equal would print megabytes
		require.Equal(t, []string{"step large"}, namesOfCheckpoints(f.describePeriod(e, 1)))
	})
}

func TestPackedInputIsKeptAsJSON(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{KeepPeriods: 1})
		start(f, registerCountdown(e), "r", "xy")
		patchSnapshot(f, e, "r", func(fields map[string]any) {
			fields["input"] = map[string]any{"binary": []byte(`"ab"`), "is_json": true}
		})

		f.drain(e)

		require.Equal(t, "ab", inputOfPeriod[string](f, e, 1))
	})
}

func TestPeriodWithoutAnInputSaysSo(t *testing.T) {
	mongotest.SkipIfShort(t, "is a variant of the ordinary path")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := subscribe(f, f.engine(flow.Options{KeepPeriods: 1}), time.Second)
		s.endMonths(1)
		_, err := f.client.Database(f.db).Collection("flow_checkpoints").
			UpdateMany(f.ctx(), bson.M{}, bson.M{"$unset": bson.M{"period_input": 1}})
		require.NoError(t, err)

		require.ErrorIs(t, f.describePeriod(s.e, 1).DecodeInput(new(int)), mongostore.ErrNotFound)
	})
}

// bytesOfWake returns the bytes of the commands and replies with which a new engine wakes a run that has three kept periods. The first
// and the current period have small inputs, because the run's document holds those.
func bytesOfWake(f *fixture, keptInputBytes int) int64 {
	opts := flow.Options{KeepPeriods: 3}
	register := func(e *flow.Engine) *flow.Workflow[string, int] {
		return flow.Register(e, "w", func(c *flow.Context, in string) (int, error) {
			if err := new(stepJournal).do(c, "work"); err != nil || in == "last" {
				return 0, inOrder(waitFor("wake"), waitFor("never"))(c)
			} else if in[0] == '3' {
				return 0, flow.ContinueAsNew("last")
			}
			return 0, flow.ContinueAsNew(string(in[0]+1) + strings.Repeat("x", keptInputBytes))
		})
	}
	e := f.engine(opts)
	start(f, register(e), "r", "0")
	f.drain(e)
	require.Len(f.t, inputOfPeriod[string](f, e, 4), 1+keptInputBytes)

	var moved atomic.Int64
	monitor := &event.CommandMonitor{
		Started:   func(_ context.Context, e *event.CommandStartedEvent) { moved.Add(int64(len(e.Command))) },
		Succeeded: func(_ context.Context, e *event.CommandSucceededEvent) { moved.Add(int64(len(e.Reply))) },
	}
	waker := f.engineOn(f.server.Client(f.t, options.Client().SetMonitor(monitor)), mongostore.Config{Clock: f.clock}, opts)
	register(waker)
	f.drain(waker) // does the setup and the cleanup
	require.NoError(f.t, e.Signal(f.ctx(), "r", "wake", "x", ""))
	moved.Store(0)
	f.drain(waker)
	require.True(f.t, slices.Contains(namesOfCheckpoints(f.describe(e, "r")), "signal wake#1"))
	return moved.Load()
}

func TestKeptInputsAddNoBytesToAWake(t *testing.T) {
	mongotest.SkipIfShort(t, "moves large documents")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		const inputBytes = 200_000
		small := bytesOfWake(f, 0)
		large := bytesOfWake(newFixture(t, f.server), inputBytes)

		t.Logf("a wake moves %d bytes with small kept inputs, and %d with large ones", small, large)
		require.Less(t, large, small+inputBytes/20, "the margin allows for the polls of Drain")
	})
}

func TestPrintedDescriptionOmitsTheInput(t *testing.T) {
	mongotest.SkipIfShort(t, "a variant")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		start(f, flow.Register[string, int](e, "w", nil), "r", "secret")
		require.NotContains(t, fmt.Sprintf("%+v", f.describe(e, "r")), "secret")
	})
}
