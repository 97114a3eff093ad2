package monitor_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/monitor"
	"github.com/execstore/mongostore/tests/monitortest"
)

// registerBooking registers an action that fails for the input "boat", and whose undo fails for "hotel".
func registerBooking(runs *monitortest.Runs) *flow.Action[string, int] {
	doErrors := map[string]error{"boat": mongostore.Permanent(errors.New("sold out"))}
	undoErrors := map[string]error{"hotel": errors.New("desk closed")}
	return flow.RegisterAction(runs.Engine, "book",
		func(_ context.Context, in string) (int, error) {
			runs.Clock.Advance(time.Second)
			return 7, doErrors[in]
		},
		func(_ context.Context, in string, _ int) error { return undoErrors[in] })
}

func TestRunPageShowsActionsAndAFailingUndo(t *testing.T) {
	t.Parallel()
	runs := monitortest.NewRuns(t, nil)
	book := registerBooking(runs)
	runs.Start(t, "trip", nil, func(c *flow.Context, _ any) (any, error) {
		_, _ = book.Do(c, "fee", "fee")
		flow.Keep(c)
		for _, name := range []string{"flight", "hotel", "car"} {
			_, _ = book.Do(c, name, name)
		}
		return book.Do(c, "boat", "boat")
	})
	runs.Clock.Advance(time.Hour)
	pages := monitor.New(runs.Engine.Store(), operateOnly)
	text := visibleText(t, pages, runURL("trip"))
	for _, want := range []string{
		"undo hotel: 1 attempt", "The run counts as failing", "It then ends as FAILED. [^.]*sold out Retry now",
		"Actions 1 failed: boat 1 kept: fee 2 undoing: flight, hotel 1 undone: car",
		`action fee kept done \S+ s input of book "fee" value 7 began [^U]+ UTC idempotency key \w+ keep fee done`,
		"action hotel undoing done", "action car undone done",
		`action boat failed \d`, "undo car done", "undo hotel retrying",
	} {
		require.Regexp(t, want, text)
	}
	require.Equal(t, 5+1+2, strings.Count(monitortest.Get(t, pages, runURL("trip")).Body, `<svg class="bar"`), "actions, Keep and undos")
	for _, page := range []string{"/?page=stuck", "/?page=executions"} {
		require.Contains(t, visibleText(t, pages, page), "undo hotel")
	}

	require.NoError(t, runs.Engine.Terminate(t.Context(), "trip", "by hand"))
	text = visibleText(t, pages, runURL("trip"))
	require.Contains(t, text, "2 open: flight, hotel")
	require.NotContains(t, text, "undoing")
}

func TestValuesOfAnUndoingRunCanBeRedacted(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	for shownResult, codec := range map[string]mongostore.Codec{`"result":"***"`: nil, `"result":"7 bytes, encoded`: readableCodec{}} {
		runs := monitortest.NewRuns(t, codec)
		book := registerBooking(runs)
		isRewound := false
		runs.Start(t, "r", nil, func(c *flow.Context, _ any) (any, error) {
			_ = runs.Step(c, "check", 0, nil, nil)
			if isRewound { // a run undoes an action and still has a result if it skips an action that a rewind has kept
				return "hotel", nil
			}
			_, _ = book.Do(c, "room", "hotel")
			return waitForGo(c, nil)
		})
		isRewound = true
		_, err := runs.Engine.Store().Pause(t.Context(), "r")
		require.NoError(t, err)
		require.NoError(t, runs.Engine.Rewind(t.Context(), "r", "step check", "step room"))
		require.NoError(t, runs.Engine.Cancel(t.Context(), "r"))
		_, err = runs.Engine.Store().Resume(t.Context(), "r")
		require.NoError(t, err)
		runs.Drain(t)
		redact := func(p monitor.Payload) string { return strings.ReplaceAll(string(p.Data), `"hotel"`, `"***"`) }
		text := visibleText(t, monitor.New(runs.Engine.Store(), monitor.Options{Authorize: monitortest.View, Payload: redact}), runURL("r"))
		require.NotContains(t, text, "hotel")
		require.Contains(t, text, shownResult)
		require.Equal(t, codec == nil, strings.Contains(text, `input of book "***"`))
		require.Contains(t, text, "It then ends as DONE")
		require.NotContains(t, text, "Send a signal")
	}
}
