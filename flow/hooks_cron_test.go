package flow_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

var hourly, halfPast = cron.Spec{Cron: "0 * * * *"}, cron.Spec{Cron: "30 * * * *", Zone: "Europe/Berlin"}

// calendar is an engine with the set of schedules "report". Its methods use the schedule "acme". A run waits until it is terminated.
type calendar struct {
	*fixture
	*cron.Schedules
	e       *flow.Engine
	options func() flow.StartOptions
}

const acmeSchedule = "cron report/acme"

func newCalendar(f *fixture, e *flow.Engine) *calendar {
	c := &calendar{fixture: f, e: e, options: func() flow.StartOptions { return flow.StartOptions{} }}
	w := flow.Register(e, "report", func(c *flow.Context, in string) (int, error) {
		if want := "report/" + in; c.RunID() != want {
			return 0, fmt.Errorf("the run ID is not %q", want)
		}
		return flow.WaitForSignal[int](c, "never", 0)
	})
	c.Schedules = cron.Register(e, "report", w, func(id string, at time.Time) (string, flow.StartOptions) {
		return id + "@" + at.Format(time.RFC3339), c.options()
	})
	return c
}

func withCalendar(t *testing.T, test func(t *testing.T, c *calendar)) {
	t.Helper()
	onAnyServer(t, func(t *testing.T, f *fixture) { test(t, newCalendar(f, f.engine(flow.Options{}))) })
}

func (c *calendar) set(spec cron.Spec) {
	c.t.Helper()
	require.NoError(c.t, c.Set(c.ctx(), "acme", spec))
	c.requireSpec(spec)
}

func (c *calendar) delete() {
	c.t.Helper()
	require.NoError(c.t, c.Delete(c.ctx(), "acme"))
	c.requireSpec(cron.Spec{})
}

// requireSpec takes the zero Spec for ErrNotFound.
func (c *calendar) requireSpec(want cron.Spec) {
	c.t.Helper()
	got, err := c.Get(c.ctx(), "acme")
	if require.Equal(c.t, want, got, "error: %v", err); want == (cron.Spec{}) {
		require.ErrorIs(c.t, err, mongostore.ErrNotFound)
	}
}

func (c *calendar) runFor(d time.Duration) { c.t.Helper(); c.clock.RunFor(c.t, d, c.e) }

// requireRuns takes times on the first day, such as "01:00".
func (c *calendar) requireRuns(times ...string) {
	c.t.Helper()
	var want []string
	for _, at := range times {
		want = append(want, "report/acme@2024-01-01T"+at+":00Z")
	}
	var got []string
	for run, err := range c.e.Store().All(c.ctx(), mongostore.ListOptions{DefinitionID: "report"}) {
		require.NoError(c.t, err)
		require.Empty(c.t, run.Outcome)
		got = append(got, run.ID)
	}
	require.Equal(c.t, want, got)
}

func TestCronEditsGovernTheTimesAfterTheirCalls(t *testing.T) {
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.requireSpec(cron.Spec{})
		c.set(hourly)
		c.runFor(70 * time.Minute)
		c.requireRuns("01:00")

		c.clock.Advance(2 * time.Hour) // an outage from 01:10 to 06:10
		c.set(halfPast)
		c.clock.Advance(time.Hour)
		c.set(halfPast)
		c.clock.Advance(time.Hour)
		c.delete()
		c.clock.Advance(time.Hour)
		c.runFor(time.Hour)

		c.requireRuns("01:00", "03:00", "04:30")
		c.requireStatus(c.e, acmeSchedule, "DONE")
		c.delete()
	})
}

func TestCronScheduleIsDeletedByACancellationUntilItIsSet(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.set(hourly)
		c.runFor(time.Minute)
		require.NoError(t, c.e.Cancel(c.ctx(), acmeSchedule))
		c.requireSpec(cron.Spec{})
		c.runFor(time.Hour)
		c.requireStatus(c.e, acmeSchedule, "CANCELLED")
		stats, err := c.e.Stats(c.ctx())
		require.NoError(t, err)
		require.Zero(t, stats.StoppedSchedules+stats.Retrying, "a cancelled schedule raises no alert")

		c.set(hourly)
		c.runFor(time.Hour)
		c.requireRuns("02:00")
	})
}

func TestCronEditsJoinATransaction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withTransactions(t, func(t *testing.T, f *fixture) {
		c, errAbort := newCalendar(f, f.engine(flow.Options{})), errors.New("abort")
		inTransaction := func(outcome error, edit func(context.Context) error) {
			require.ErrorIs(t, f.client.UseSession(f.ctx(), func(ctx context.Context) error {
				_, err := mongo.SessionFromContext(ctx).WithTransaction(ctx, func(ctx context.Context) (any, error) {
					return nil, errors.Join(edit(ctx), outcome)
				})
				return err
			}), outcome)
		}
		set := func(ctx context.Context) error { return c.Set(ctx, "acme", hourly) }
		remove := func(ctx context.Context) error { return c.Delete(ctx, "acme") }

		inTransaction(errAbort, set)
		c.requireSpec(cron.Spec{})
		inTransaction(nil, func(ctx context.Context) error { return errors.Join(remove(ctx), set(ctx)) })
		inTransaction(errAbort, remove)
		c.requireSpec(hourly)
		c.runFor(time.Hour)
		inTransaction(nil, remove)
		c.runFor(time.Hour)
		c.requireRuns("01:00")
	})
}

func TestCronEditFromAWrongClockNeitherRepeatsNorSilences(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.set(hourly)
		c.runFor(2 * time.Hour)
		wrong := new(mongostoretest.Clock)
		sender := newCalendar(c.fixture, c.engineOn(c.client, mongostore.Config{Clock: wrong}, flow.Options{}))
		sender.set(halfPast)
		c.runFor(40 * time.Minute)
		c.requireRuns("01:00", "02:00", "02:30")

		wrong.Advance(365 * 24 * time.Hour)
		sender.set(hourly)
		c.runFor(90 * time.Minute)
		c.requireRuns("01:00", "02:00", "02:30", "03:30", "04:00") // the edit applies at the next time of the previous spec
	})
}

func TestCronFailingStartIsRetriedWhileEditsWait(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, tc := range map[string]struct {
		options func() flow.StartOptions
		cause   string
	}{
		"Rerun": {func() flow.StartOptions { return flow.StartOptions{Rerun: true} }, "StartOptions.Rerun"},
		"Panic": {func() flow.StartOptions { panic("no customer") }, "no customer"},
	} {
		t.Run(name, func(t *testing.T) {
			withCalendar(t, func(t *testing.T, c *calendar) {
				working := c.options
				c.options = tc.options
				c.set(hourly)
				c.runFor(61 * time.Minute)
				c.set(halfPast)
				c.runFor(6 * time.Minute)
				c.requireFailing(c.e, 1, acmeSchedule+" step start")
				require.Contains(t, c.describe(c.e, acmeSchedule).Summary.Outcome, tc.cause)

				c.options = working
				c.runFor(time.Hour)
				c.requireRuns("01:00", "01:30")
			})
		})
	}
}

func TestCronTimeIsSkippedByResolvingItsStep(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		start(c.fixture, flow.Register[int, int](c.e, "other", nil), "report/acme@2024-01-01T01:00:00Z", 0)
		require.NoError(t, c.e.Terminate(c.ctx(), "report/acme@2024-01-01T01:00:00Z", ""))
		c.set(hourly)
		c.runFor(time.Hour)
		_, err := c.e.Store().Pause(c.ctx(), acmeSchedule)
		require.NoError(t, err)
		require.NoError(t, c.e.ResolveStep(c.ctx(), acmeSchedule, "step start", nil, nil))
		_, err = c.e.Store().Resume(c.ctx(), acmeSchedule)
		require.NoError(t, err)
		c.runFor(time.Hour)
		c.requireRuns("02:00")
	})
}

func TestCronIgnoresTheSettingsForTheUsersSteps(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withLimits(t, func(t *testing.T, f *fixture) {
		opts := concurrencyOf(1)
		opts.Step = flow.StepOptions{MaxAttempts: 1, Ticket: flow.Ticket{Limit: "l"}}
		opts.Interceptor = func(context.Context, flow.StepInfo, func(context.Context) error) error {
			return errors.New("no tenant")
		}
		c := newCalendar(f, f.engineOn(f.client, mongostore.Config{Clock: f.clock, Codec: stringCodec{}}, opts))
		setConcurrency(f, c.e, -1)
		working := c.options
		c.options = func() flow.StartOptions { return flow.StartOptions{Timeout: -1} }
		c.set(hourly)
		c.runFor(time.Hour)
		c.options = working
		c.runFor(time.Hour)
		c.requireRuns("01:00", "02:00")
	})
}

// stringCodec rejects all values but strings, as a codec for Protocol Buffers rejects all but messages.
type stringCodec struct{}

func (stringCodec) Marshal(v any) ([]byte, error) { return []byte(v.(string)), nil }

func (stringCodec) Unmarshal(data []byte, v any) error { *v.(*string) = string(data); return nil }

// The stored time is one that this engine would not compute, as if an engine with other time zone data had stored it.
func TestCronKeepsTheStoredNextTimeAndIsBlockedWithoutItsZone(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		replace := func(old, replacement string) {
			data := bson.M{"$replaceAll": bson.M{"input": "$data", "find": old, "replacement": replacement}}
			runs := c.client.Database(c.db).Collection("flow_executions")
			res, err := runs.UpdateByID(c.ctx(), acmeSchedule, bson.A{bson.M{"$set": bson.M{"data": data}}})
			require.NoError(t, err)
			require.EqualValues(t, 1, res.ModifiedCount)
		}
		c.set(halfPast)
		c.drain(c.e)
		replace("T00:30:00Z", "T00:45:00Z")
		replace("Europe/Berlin", "Europe/Nowhere")
		c.runFor(46 * time.Minute)
		requireBlockedBy(c.fixture, c.e, acmeSchedule, `"Europe/Nowhere" is not in this machine's time zone data`)

		replace("Europe/Nowhere", "Europe/Berlin")
		c.runFor(time.Hour)
		c.requireRuns("00:45", "01:30")
	})
}

// The signal stands for the Set of a web server that has more time zones than the engine.
func TestCronEditWithAnUnknownZoneBlocksUntilItIsReplaced(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.set(halfPast)
		require.NoError(t, c.e.Signal(c.ctx(), acmeSchedule, "edit", map[string]string{"cron": "@hourly", "zone": "Europe/Nowhere"}, ""))
		c.runFor(time.Minute)
		requireBlockedBy(c.fixture, c.e, acmeSchedule, "Europe/Nowhere")

		c.set(hourly)
		c.runFor(time.Hour)
		c.requireRuns("01:00")
	})
}

func TestCronOwnRunIsNotReportedToOnFinish(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var finished stepJournal
		c := newCalendar(f, f.engine(flow.Options{OnFinish: func(r flow.FinishedRun) { finished.add(r.RunID) }}))
		c.set(hourly)
		require.NoError(t, c.e.Terminate(f.ctx(), acmeSchedule, ""))
		start(f, registerProcedure(c.e, "cron job", func(*flow.Context) error { return nil }), "cron job/1", 0)
		f.drain(c.e)
		require.Equal(t, []string{"cron job/1"}, finished.all())
	})
}

func TestCronIgnoresSignalsThatAreNoEdits(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		c.set(hourly)
		for _, payload := range []any{nil, "text", map[string]int{"cron": 1}} {
			require.NoError(t, c.e.Signal(c.ctx(), acmeSchedule, "edit", payload, ""))
		}
		require.NoError(t, c.e.Signal(c.ctx(), acmeSchedule, "other", map[string]bool{"delete": true}, ""))
		c.requireSpec(hourly)
		c.runFor(time.Hour)
		c.requireRuns("01:00")
		require.NoError(t, c.e.CheckReplay(c.ctx(), acmeSchedule))
	})
}

func TestCronRejectsInvalidArgumentsBeforeAnyCommand(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, commands := engineWithRecorder(f, flow.Options{})
		c, long := newCalendar(f, e), strings.Repeat("x", 1<<20)
		for _, id := range []string{"", "a\x00", "\xff", long[:401]} {
			_, err := c.Get(f.ctx(), id)
			for _, err := range []error{err, c.Set(f.ctx(), id, hourly), c.Delete(f.ctx(), id)} {
				requireInvalidField(t, err, "id")
			}
		}
		for _, expression := range []string{"", "* * * *", "0 0 30 2 *", "TZ=UTC @daily", "@every 1h", long} {
			requireInvalidField(t, c.Set(f.ctx(), "acme", cron.Spec{Cron: expression}), "Spec.Cron")
		}
		for _, zone := range []string{"Local", "localtime", "./localtime", "Asia//Tokyo", "Mars/Olympus", "Asia", "../UTC", "a\x00", long} {
			requireInvalidField(t, c.Set(f.ctx(), "acme", cron.Spec{Cron: "@daily", Zone: zone}), "Spec.Zone")
		}
		require.Empty(t, commandsTo(commands, "flow_executions"))

		w, foreign := flow.Register[int, int](e, "w", nil), flow.Register[int, int](f.engine(flow.Options{}), "w", nil)
		for _, name := range []string{"", "a/b", long[:401], "report"} {
			require.Panics(t, func() { cron.Register(e, name, w, nil) }, name)
		}
		for _, w := range []*flow.Workflow[int, int]{nil, foreign} {
			require.PanicsWithValue(t, "cron: Register: w must be registered in e", func() { cron.Register(e, "a", w, nil) })
		}
	})
}

func TestCronEditsWaitForAnEngineWithTheFunction(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	withCalendar(t, func(t *testing.T, c *calendar) {
		web := c.engine(flow.Options{})
		schedules := cron.Register(web, "report", flow.Register[string, int](web, "report", nil), nil)
		longest := strings.Repeat("x", 400)
		require.NoError(t, schedules.Set(c.ctx(), "acme", hourly))
		c.drain(web)
		requireBlockedBy(c.fixture, web, acmeSchedule, "not registered")
		c.runFor(time.Hour)
		c.requireRuns("01:00")

		start(c.fixture, flow.Register[int, int](web, "other", nil), "cron report/"+longest, 0)
		require.ErrorIs(t, schedules.Set(c.ctx(), longest, hourly), mongostore.ErrExists)
		_, err := schedules.Get(c.ctx(), longest)
		require.ErrorIs(t, err, mongostore.ErrNotFound)
	})
}
