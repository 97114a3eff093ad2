package flow_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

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
	require.Contains(t, d.EndedPeriods, flow.Period{Number: n, StartedAt: began, EndedAt: began.Add(s.month), EndedBy: "ContinueAsNew"})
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
	require.Equal(f.t, checkpoints, countStoredCheckpoints(f, "r"))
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
					{"Rerun", rerunRun, []int{2, 3, 4}},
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
					require.Equal(t, flow.Period{Number: i + 1, StartedAt: began, EndedAt: ended, EndedBy: end.by, Status: "DONE"},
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
		worker, w := f.engine(flow.Options{KeepPeriods: 2}), registerCounter(f.engine(flow.Options{}), nil)
		registerCounter(worker, new(stepJournal))
		for _, item := range []string{"a", "b", "c", "d"} { // each run reads one, and starts over
			signalWithStart(f, w, item)
		}

		f.drain(worker)

		f.requireStatus(worker, "r", "DONE")
		f.requirePeriods(worker, 2, 3)
		for number, item := range map[int]string{2: "b", 3: "c", 4: "d"} {
			d := f.describePeriod(worker, number)
			require.Equal(t, number, valueOfCheckpoint[int](t, d.Checkpoints[0]))
			require.Equal(t, item, valueOfCheckpoint[string](t, d.Checkpoints[1]))
		}
		now := f.clock.Now()
		require.Equal(t, flow.Period{Number: 3, StartedAt: now, EndedAt: now, EndedBy: "Rerun", Status: "DONE"},
			f.describe(worker, "r").EndedPeriods[1])
	})
}

func TestEndedPeriodShowsItsFailureAndItsUndoneActions(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		s := newSaga(f)
		s.opts.KeepPeriods = 1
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

func TestRerunInATransactionDropsCheckpointsOnlyIfItCommits(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for kept, periods := range [][2][]int{{nil, nil}, {{1}, {2}}} {
		t.Run(fmt.Sprint("KeepPeriods", kept), func(t *testing.T) {
			withTransactions(t, func(t *testing.T, f *fixture) {
				e := f.engine(flow.Options{KeepPeriods: kept})
				w := registerCounter(e, new(stepJournal))
				for range 2 {
					startWith(f, w, "r", rerun)
					finishCounter(f, e)
				}
				rerunAndReturn := func(outcome error) error {
					return inUserTransaction(f, func(ctx context.Context) error {
						if _, err := w.Start(ctx, "r", 0, rerun); err != nil {
							return err
						}
						return outcome
					})
				}

				require.ErrorIs(t, rerunAndReturn(errOrderRejected), errOrderRejected)
				f.drain(e)
				f.requirePeriods(e, periods[0]...)
				require.Equal(t, 2*(kept+1), countStoredCheckpoints(f, "r"))

				require.NoError(t, rerunAndReturn(nil))
				f.drain(e)
				f.requirePeriods(e, periods[1]...)
				require.Equal(t, 2*kept+1, countStoredCheckpoints(f, "r"))
			})
		})
	}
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
		opts := flow.Options{KeepPeriods: 5, Strict: true}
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
