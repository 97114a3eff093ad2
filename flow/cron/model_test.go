package cron_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"
	_ "time/tzdata"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/flow/cron"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

const acmeSchedule = "cron report/acme"

// calendar is a process with the set of schedules "report". A run waits until it is terminated.
type calendar struct {
	*cron.Schedules
	e *flow.Engine
}

func newCalendar(tb testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) *calendar {
	tb.Helper()
	store, err := mongostore.New(client, mongostore.Config{Database: db, Clock: clock, OpTimeout: mongotest.Timeout})
	require.NoError(tb, err)
	e, err := flow.New(store, flow.Options{})
	require.NoError(tb, err)
	w := flow.Register(e, "report", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "never", 0) })
	return &calendar{cron.Register(e, "report", w, func(string, time.Time) (int, flow.StartOptions) { return 0, flow.StartOptions{} }), e}
}

func emptyDatabase(tb testing.TB) (*mongo.Client, string) {
	tb.Helper()
	return mongotest.AnyServer(tb).IndexedDatabase(tb, "flow", func(client *mongo.Client, db string) {
		require.NoError(tb, newCalendar(tb, client, db, new(mongostoretest.Clock)).e.Setup(tb.Context()))
	})
}

// checkRuns returns an error unless exactly the predicted runs exist.
func (c *calendar) checkRuns(ctx context.Context, m *cronModel) error {
	var ids []string
	for run, err := range c.e.Store().All(ctx, mongostore.ListOptions{DefinitionID: "report"}) {
		if err != nil {
			return err
		}
		ids = append(ids, run.ID)
	}
	if !slices.Equal(ids, m.runs) {
		return fmt.Errorf("the model predicts %v, but the runs are %v", m.runs, ids)
	}
	return nil
}

// modelTick divides all scheduled times of the model.
const modelTick = 30 * time.Minute

// modelCalendar is a spec with the same rule in code, so that the model does not depend on package cron.
type modelCalendar struct {
	cron.Spec
	minute int
	hours  []int // nil for every hour
}

var modelCalendars = []modelCalendar{
	{cron.Spec{Cron: "30 2 * * *"}, 30, []int{2}},
	{cron.Spec{Cron: "0 1,2,3 * * *"}, 0, []int{1, 2, 3}},
	{cron.Spec{Cron: "30 */2 * * *"}, 30, []int{0, 2, 4, 6, 8, 10, 12, 14, 16, 18, 20, 22}},
	{cron.Spec{Cron: "0 * * * *"}, 0, nil},
}

// clockChanges has instants at which daylight saving time begins or ends. Lord Howe Island moves its clocks by half an hour.
var clockChanges = []struct{ zone, at string }{
	{"Europe/Berlin", "2024-03-31T01:00:00Z"}, {"Europe/Berlin", "2024-10-27T01:00:00Z"},
	{"America/New_York", "2024-03-10T07:00:00Z"}, {"America/New_York", "2024-11-03T06:00:00Z"},
	{"Australia/Lord_Howe", "2024-10-05T15:30:00Z"}, {"Australia/Lord_Howe", "2024-04-06T15:00:00Z"},
}

// isScheduled reports whether the clock shows a matching time at t. For fixed hours, it must reach or pass that time for the first time.
func (c modelCalendar) isScheduled(t time.Time) bool {
	loc, _ := time.LoadLocation(c.Zone)
	wall := func(t time.Time) time.Time {
		_, offset := t.In(loc).Zone()
		return t.UTC().Add(time.Duration(offset) * time.Second)
	}
	if c.hours == nil {
		return wall(t).Minute() == c.minute
	}
	earlier := []time.Time{wall(t.Add(-modelTick)), wall(t.Add(-2 * modelTick)), wall(t.Add(-3 * modelTick))}
	reached := slices.MaxFunc(earlier, time.Time.Compare)
	for w := reached.Add(modelTick); !w.After(wall(t)); w = w.Add(modelTick) {
		if w.Minute() == c.minute && slices.Contains(c.hours, w.Hour()) {
			return true
		}
	}
	return false
}

// cronModel predicts the runs of the schedule "acme" from the documented rules.
type cronModel struct {
	now      time.Time
	current  modelCalendar // zero if there is no schedule
	life     int           // counts deletions
	edits    int           // counts the edits that changed the spec
	missed   []modelTime   // the latest unhandled time between each two edits
	isPaused bool

	runs       []string
	unfinished *modelTime // the latest run, unless it has finished
	skipped    int
}

type modelTime struct {
	at           time.Time
	edit, life   int
	skipsOverlap bool
}

func (m *cronModel) set(c modelCalendar) {
	if c.Spec != m.current.Spec {
		m.current, m.edits = c, m.edits+1
	}
	if c.Cron == "" {
		m.life++
	}
}

// advance lets time pass. hasEngine is false during an outage.
func (m *cronModel) advance(d time.Duration, hasEngine bool) {
	m.startRuns(hasEngine)
	end := m.now.Add(d)
	for t := m.now.Truncate(modelTick).Add(modelTick); !t.After(end); t = t.Add(modelTick) {
		if m.current.Cron != "" && m.current.isScheduled(t) {
			m.missed = slices.DeleteFunc(m.missed, func(earlier modelTime) bool { return earlier.edit == m.edits })
			m.missed = append(m.missed, modelTime{t, m.edits, m.life, m.current.SkipOverlap})
			m.startRuns(hasEngine)
		}
	}
	m.now = end
}

func (m *cronModel) startRuns(hasEngine bool) {
	if !hasEngine || m.isPaused {
		return
	}
	for _, t := range m.missed {
		if t.skipsOverlap && m.unfinished != nil && m.unfinished.life == t.life {
			m.skipped++
		} else {
			m.runs, m.unfinished = append(m.runs, "report/acme@"+t.at.UTC().Format(time.RFC3339)), &t
		}
	}
	m.missed = nil
}

// cronOperation is an idempotent call, which the model has already applied.
type cronOperation struct {
	name string
	call func(context.Context, *calendar) error
}

func (m *cronModel) pickOperation(rnd *rand.Rand, zone string) cronOperation {
	exists := m.current.Cron != ""
	switch n := rnd.IntN(20); {
	case n < 2:
		m.set(modelCalendar{})
		return cronOperation{"delete", func(ctx context.Context, c *calendar) error { return c.Delete(ctx, "acme") }}
	case n < 4 && exists:
		m.set(modelCalendar{})
		if m.missed = nil; n == 2 {
			return cronOperation{"cancel", cancelUnlessCancelled}
		}
		return cronOperation{"terminate", func(ctx context.Context, c *calendar) error { return terminateIfUnfinished(ctx, c, acmeSchedule) }}
	case n < 5 && exists, n < 12 && m.isPaused:
		m.isPaused = !m.isPaused
		change := map[bool]func(*mongostore.Store, context.Context, string) (bool, error){
			true: (*mongostore.Store).Pause, false: (*mongostore.Store).Resume,
		}[m.isPaused]
		return cronOperation{"pause or resume", func(ctx context.Context, c *calendar) error {
			_, err := change(c.e.Store(), ctx, acmeSchedule)
			return err
		}}
	case n < 8 && m.unfinished != nil:
		id := m.runs[len(m.runs)-1]
		m.unfinished = nil
		return cronOperation{"finish", func(ctx context.Context, c *calendar) error { return terminateIfUnfinished(ctx, c, id) }}
	case n >= 12 || !exists:
		c := modelCalendars[rnd.IntN(len(modelCalendars))]
		c.Zone, c.SkipOverlap = []string{zone, zone, zone, ""}[rnd.IntN(4)], rnd.IntN(4) == 0
		m.set(c)
	}
	spec := m.current.Spec
	return cronOperation{fmt.Sprint("set ", spec), func(ctx context.Context, c *calendar) error { return c.Set(ctx, "acme", spec) }}
}

// cancelUnlessCancelled is idempotent. After a crash, the schedule may have ended before the new process repeats the call.
func cancelUnlessCancelled(ctx context.Context, c *calendar) error {
	d, err := c.e.Describe(ctx, acmeSchedule)
	if err != nil || d.Summary.Status == "CANCELLED" {
		return err
	}
	return c.e.Cancel(ctx, acmeSchedule)
}

func terminateIfUnfinished(ctx context.Context, c *calendar, id string) error {
	if d, err := c.e.Describe(ctx, id); err != nil || !d.Summary.FinishedAt.IsZero() {
		return err
	}
	return c.e.Terminate(ctx, id, "")
}

func newCronModel(t *testing.T, change int, before time.Duration) *cronModel {
	at, err := time.Parse(time.RFC3339, clockChanges[change].at)
	require.NoError(t, err)
	return &cronModel{now: at.Add(-before)}
}

func TestModelPredictsTheRuns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	seed := mongotest.Seed(t)
	for i := range mongotest.EnvInt(t, "MONGOSTORE_TEST_SCENARIOS", 2*len(clockChanges)) {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			t.Parallel()
			checkRandomScenario(t, rand.New(rand.NewPCG(seed, uint64(i))), i%len(clockChanges))
		})
	}
}

func checkRandomScenario(t *testing.T, rnd *rand.Rand, change int) {
	m, clock := newCronModel(t, change, time.Duration(2+rnd.IntN(6))*time.Hour), new(mongostoretest.Clock)
	clock.Advance(m.now.Sub(clock.Now()))
	client, db := emptyDatabase(t)
	calendars := []*calendar{newCalendar(t, client, db, clock), newCalendar(t, client, db, clock)}
	hasEngine, outages, history := true, 0, ""
	for range 40 {
		c, op := calendars[rnd.IntN(2)], m.pickOperation(rnd, clockChanges[change].zone)
		history += fmt.Sprintf("%v: %s; engine until now: %t\n", m.now, op.name, hasEngine)
		require.NoError(t, op.call(t.Context(), c), history)
		spec, err := c.Get(t.Context(), "acme")
		require.Equal(t, m.current.Spec, spec, history)
		require.Equal(t, spec == cron.Spec{}, errors.Is(err, mongostore.ErrNotFound), err)
		if rnd.IntN(4) == 0 {
			if hasEngine = !hasEngine; !hasEngine {
				outages++
			}
		}
		d := time.Duration(rnd.IntN(10)) * modelTick / 2 // so that many edits are exactly at a scheduled time
		if m.advance(d, hasEngine); hasEngine {
			clock.RunFor(t, d, c.e)
		} else {
			clock.Advance(d)
		}
		require.NoError(t, c.checkRuns(t.Context(), m), history)
	}
	t.Logf("%d edits, %d outages, %d runs, %d skipped", m.edits, outages, len(m.runs), m.skipped)
}

// Relays cannot have an outage here, so pauses stand for outages. A crash delays the operations by a lease, so they avoid scheduled times.
func TestModelHoldsAfterACrashAtEachWrite(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	t.Parallel()
	const between = 90 * time.Minute
	seed := mongotest.Seed(t)
	var m *cronModel
	var operations []cronOperation
	var begin time.Time
	var has map[string]bool
	for rnd := rand.New(rand.NewPCG(seed, 0)); !has["delete"] || !has["pause or resume"] || m.edits < 3 || m.isPaused || len(m.runs) != 4; {
		change := rnd.IntN(len(clockChanges))
		m, operations, has = newCronModel(t, change, 3*time.Hour+20*time.Minute), nil, map[string]bool{}
		for begin = m.now; len(operations) < 7; m.advance(between, true) {
			op := m.pickOperation(rnd, clockChanges[change].zone)
			operations, has[op.name] = append(operations, op), true
		}
	}
	newApp := func(tb testing.TB, client *mongo.Client, db string, clock *mongostoretest.Clock) mongostoretest.App {
		clock.Advance(max(begin.Sub(clock.Now()), 0))
		c := newCalendar(tb, client, db, clock)
		app := mongostoretest.App{Relays: []mongostoretest.Relay{c.e}, Between: between, RunFor: between}
		for _, op := range operations {
			app.Steps = append(app.Steps, func(ctx context.Context) error { return op.call(ctx, c) })
		}
		app.Outcome = func(ctx context.Context) (any, error) { return true, c.checkRuns(ctx, m) }
		return app
	}
	mongostoretest.CrashAfterEachWrite(t, newApp)
}
