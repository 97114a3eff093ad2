package flow_test

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runformat"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestSignalWithStartOutlastsTheCancellationOfARerunThatHasOldTickets(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	opts := flow.Options{Limits: map[string]flow.Limit{"runs": {Total: flow.Quota{Concurrency: 1}}}}
	f := newFixtureFor(t, mongotest.ReplicaSet(t), "flow with a limit for runs", opts)
	e, startOpts := f.engine(opts), flow.StartOptions{Ticket: flow.Ticket{Limit: "runs"}, Rerun: true}
	w := flow.Register(e, "reader", func(c *flow.Context, _ int) (int, error) { return flow.WaitForSignal[int](c, "event", 0) })
	_, err := w.Start(f.ctx(), "r", 0, startOpts)
	require.NoError(t, err)
	f.drain(e)
	require.NoError(t, e.Terminate(f.ctx(), "r", ""))
	_, err = w.Start(f.ctx(), "r", 0, startOpts)
	require.NoError(t, err)
	require.NoError(t, e.Cancel(f.ctx(), "r"))

	h, err := w.SignalWithStart(f.ctx(), "r", 0, "event", 7, "", startOpts)
	require.NoError(t, err)
	f.drain(e)

	require.Equal(t, 7, result(f, h))
}

// entityEvent tells the entity of the model test how to end a generation.
type entityEvent struct {
	action     string
	isOrdinary bool // Engine.Signal sends it
}

// pickEntityRuns returns the events of consecutive runs, with each kind of end.
func pickEntityRuns(random *rand.Rand) (runs [][]entityEvent) {
	ends := []string{"return", "fail", "cancel", "time out", "cancel and fail", "time out and return"}
	random.Shuffle(len(ends), func(i, j int) { ends[i], ends[j] = ends[j], ends[i] })
	for _, end := range append(ends, "return") {
		var events []entityEvent
		for range random.IntN(3) {
			events = append(events, entityEvent{[]string{"continue", "time out and continue"}[random.IntN(2)], random.IntN(2) == 0})
		}
		events = append(events, entityEvent{end, random.IntN(2) == 0})
		events[0].isOrdinary = false
		runs = append(runs, events)
	}
	return runs
}

// entityModel executes the runs of one entity, and records all that they and an operator can observe.
type entityModel struct {
	*fixture
	e              *flow.Engine
	w              intWorkflow
	opts           flow.StartOptions
	unsent         [][]entityEvent
	sendsBeforeEnd bool
	observed, ends stepJournal
	tickets        []string
}

func (m *entityModel) sendEventsOfNextRun() {
	for _, event := range m.unsent[0] {
		if event.isOrdinary {
			m.expectNoError(m.e.Signal(m.ctx(), "r", "event", event.action, ""))
		} else {
			_, err := m.w.SignalWithStart(m.ctx(), "r", 0, "event", event.action, "", m.opts)
			m.expectNoError(err)
		}
	}
	m.unsent = m.unsent[1:]
}

func (m *entityModel) observe(ctx context.Context, generation string) error {
	d, err := m.e.Describe(ctx, "r")
	stored, inspectErr := m.e.Store().Inspect(ctx, "r")
	if err = errors.Join(err, inspectErr); err != nil {
		return err
	}
	for _, ticket := range runformat.Parse(stored.Data).Tickets {
		m.tickets = slices.Compact(append(m.tickets, ticket.ID))
	}
	for _, call := range d.Pending {
		generation += fmt.Sprintf(", %s in %v", call.Name, call.Until.Sub(m.clock.Now()))
	}
	m.observed.add(fmt.Sprintf("%s, age %v, labels %v, %d unread, %d items, ticket %d",
		generation, m.clock.Now().Sub(d.StartedAt), d.Summary.Labels(), d.UnreadSignals, len(d.Items), len(m.tickets)))
	return flow.Emit(ctx, generation)
}

func (m *entityModel) runGeneration(c *flow.Context, in int) (int, error) {
	action, err := flow.WaitForSignal[string](c, "event", 0)
	if err != nil {
		return 0, err
	}
	_ = flow.Do(c, "observe", func(ctx context.Context) error { return m.observe(ctx, fmt.Sprint(c.ChildID(action), ": input ", in)) })
	c.SetLabel("state", "changed")
	pause := time.Minute
	if strings.HasPrefix(action, "cancel") {
		_ = flow.Do(c, "cancel", func(context.Context) error { return m.e.Cancel(m.ctx(), "r") })
	} else if strings.HasPrefix(action, "time out") {
		pause = 2 * m.opts.Timeout
	}
	if err = flow.Sleep(c, "pause", pause); strings.HasSuffix(action, "continue") {
		return 0, flow.ContinueAsNew(in + 1)
	}
	_ = new(stepJournal).do(c, "end", func() {
		if m.expectNoError(m.e.Signal(m.ctx(), "r", "for the ending run", nil, "")); m.sendsBeforeEnd && len(m.unsent) > 0 {
			m.sendEventsOfNextRun()
		}
	})
	switch {
	case strings.HasSuffix(action, "fail"):
		return 0, errors.New("failed")
	case strings.HasSuffix(action, "return"):
		return 0, nil
	}
	return 0, err
}

func (m *entityModel) execute() []string {
	opts := concurrencyOf(1)
	opts.OnFinish = func(r flow.FinishedRun) { m.ends.add(fmt.Sprint(r.Status, " after ", r.Duration)) }
	m.e = m.engine(opts)
	m.w = flow.Register(m.e, "entity", m.runGeneration)
	for len(m.unsent) > 0 {
		m.sendEventsOfNextRun()
		m.clock.RunUntilIdle(m.t, m.e)
	}
	return slices.Concat(m.observed.all(), m.ends.all())
}

// The model is the same entity with each signal sent just after the previous run's end.
func TestModelOfSignalsOnBothSidesOfARunsEnd(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, ticket := range map[string]flow.Ticket{"no limit": {}, "limit": {Limit: "l"}} {
		t.Run(name, func(t *testing.T) {
			withLimits(t, func(t *testing.T, f *fixture) {
				runs := pickEntityRuns(rand.New(rand.NewPCG(mongotest.Seed(t), 0)))
				opts := flow.StartOptions{Labels: map[string]string{"state": "new"}, Ticket: ticket, Timeout: time.Hour}
				after := entityModel{fixture: f, opts: opts, unsent: runs}
				before := entityModel{fixture: newLimitsFixture(t, f.server), opts: opts, unsent: runs, sendsBeforeEnd: true}

				want := after.execute()

				require.Len(t, want, len(slices.Concat(runs...))+len(runs), "one line for each event and each end")
				require.Equal(t, want, before.execute())
			})
		})
	}
}
