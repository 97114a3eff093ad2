package runquery_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/runs/runquery"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/tests/monitortest"
)

var generousLimits = runquery.RedoLimits{Selected: 1000, Examined: 1000}

func (f *fixture) redoAll(engine runquery.Control, targets []runquery.RedoTarget) (map[runquery.RedoOutcome]int, error) {
	counts := map[runquery.RedoOutcome]int{}
	err := f.RedoAll(f.t.Context(), engine, targets, func(r runquery.RedoResult) { counts[r.Outcome]++ })
	return counts, err
}

func TestTwoOperatorsRedoEachRunOnce(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "executes many runs")
	deploy := monitortest.NewBadDeploy(f.e)
	deploy.Order(t, "order", 20)
	control := runquery.ControlOf(f.e)
	p, err := f.PreviewRedo(t.Context(), control, runquery.FailedSelection{}, "", generousLimits)
	require.NoError(t, err)
	require.Equal(t, []runquery.TextCount{{Text: "step charge", Runs: 20}, {Text: "step reserve", Runs: 20}}, p.Repeats.Top)
	other := make(chan int, 1)
	go func() {
		counts, _ := f.redoAll(control, p.Targets) // an error would leave the sum too low
		other <- counts[runquery.RedoApplied]
	}()
	counts, err := f.redoAll(control, p.Targets)
	require.NoError(t, err)
	require.Equal(t, 20, counts[runquery.RedoApplied]+<-other)
	_, err = f.e.Drain(t.Context()) // the runs fail again, at the same time by the clock
	require.NoError(t, err)
	counts, err = f.redoAll(control, p.Targets)
	require.NoError(t, err)
	require.Equal(t, map[runquery.RedoOutcome]int{runquery.RedoSkipped: 20}, counts)
	require.EqualValues(t, 40, deploy.Charges.Load())
}

func TestRedoSkipsALaterRunWithTheSameIDAndVersion(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "sends many commands")
	deploy := monitortest.NewBadDeploy(f.e)
	deploy.Order(t, "order", 2)
	control := runquery.ControlOf(f.e)
	p, err := f.PreviewRedoOf(t.Context(), control, []string{"order-1", "order-2"})
	require.NoError(t, err)
	_, err = f.db.Collection("flow_executions").DeleteMany(t.Context(), bson.D{})
	require.NoError(t, err)
	f.clock.Advance(time.Second)
	deploy.Order(t, "order", 1)
	counts, err := f.redoAll(control, p.Targets)
	require.NoError(t, err)
	require.Equal(t, map[runquery.RedoOutcome]int{runquery.RedoSkipped: 2}, counts)
	_, err = f.PreviewRedoOf(t.Context(), control, []string{"order-1", "order-2"})
	require.ErrorIs(t, err, runquery.UnknownRunError("order-2"))
}

// losesReplies cannot tell whether any redo was applied.
type losesReplies struct{ acceptsAll }

func (losesReplies) RedoAsPlanned(context.Context, string, runquery.RedoPlan) error {
	return errors.Join(mongostore.ErrUnknownOutcome, mongostore.ErrConflict)
}

func TestRedoStopsAtAnUnknownOutcome(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "stores hundreds of runs")
	f.insertEnded("order", 450, time.Minute, failedOrder("timeout %d"))
	p, err := f.PreviewRedo(t.Context(), acceptsAll{}, runquery.FailedSelection{}, "", generousLimits)
	require.NoError(t, err)
	counts, err := f.redoAll(losesReplies{}, p.Targets)
	require.ErrorIs(t, err, mongostore.ErrUnknownOutcome)
	require.LessOrEqual(t, counts[runquery.RedoUncertain], 6)
	require.Equal(t, 450, counts[runquery.RedoUncertain]+counts[runquery.RedoNotAttempted])
}

func TestDescendantsAreLeftToASelectedAncestor(t *testing.T) {
	f := newFixture(t)
	mongotest.SkipIfShort(t, "sends many commands")
	room := flow.Register(f.e, "room", func(*flow.Context, any) (any, error) { return nil, errors.New("no room") })
	monitortest.StartFamilies(t, f.e, 2, func(c *flow.Context, _ any) (any, error) { return flow.RunChild(c, room, c.ChildID("room"), nil) })
	control := runquery.ControlOf(f.e)
	p, err := f.PreviewRedo(t.Context(), control, runquery.FailedSelection{}, "", generousLimits)
	require.NoError(t, err)
	require.Equal(t, []int{2, 4, 0}, []int{len(p.Targets), p.Children, p.Refused})
	p, err = f.PreviewRedoOf(t.Context(), control, []string{"trip-1/hotel/room", "trip-1", "trip-2/hotel"})
	require.NoError(t, err)
	require.Equal(t, []int{1, 1, 1}, []int{len(p.Targets), p.Children, p.Refused})
	p, err = f.PreviewRedo(t.Context(), control, runquery.FailedSelection{Workflow: "hotel"}, "", generousLimits)
	require.NoError(t, err)
	require.Len(t, p.Refusals.Top, 1)
	require.Equal(t, 2, p.Refusals.Top[0].Runs)
	require.Contains(t, p.Refusals.Top[0].Text, `"trip-1"`)
}
