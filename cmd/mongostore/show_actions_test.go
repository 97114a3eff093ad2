package main

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
)

func TestCommandsShowActionsAndAFailingUndo(t *testing.T) {
	t.Parallel()
	s := newFlowFixture(t, mongostore.Config{}, "")
	require.NoError(t, s.engine.Setup(t.Context()))
	doErrors := map[string]error{"boat": mongostore.Permanent(errors.New("sold out" + unprintable))}
	undoErrors := map[string]error{"hotel": errors.New("desk closed")}
	book := flow.RegisterAction(s.engine, "book", func(_ context.Context, in string) (int, error) { return 7, doErrors[in] },
		func(_ context.Context, in string, _ int) error { return undoErrors[in] })
	s.startWorkflow(t, "trip", func(c *flow.Context) error {
		_, _ = book.Do(c, "fee"+unprintable, "fee")
		flow.Keep(c)
		for _, name := range []string{"flight", "hotel", "car"} {
			_, _ = book.Do(c, name, name)
		}
		_, _ = flow.WaitForSignal[bool](c, "go", 0)
		_, err := book.Do(c, "boat", "boat")
		return err
	})
	s.requireRun(t, "show -flow trip", exitOK, "kept actions: fee", "open actions: flight, hotel, car\n", "action car  recorded\n    \"car\"")

	s.clock.Advance(-30 * time.Minute) // the command decides in real time whether a run is failing
	require.NoError(t, s.engine.Signal(t.Context(), "trip", "go", true, ""))
	_, err := s.engine.Drain(t.Context())
	require.NoError(t, err)
	shown := s.requireRun(t, "show -flow trip", exitOK,
		"failed actions: boat\n", "undoing actions: flight, hotel\n", "undone actions: car\n", "undo hotel  1 attempt")
	require.Regexp(t, `undoing its actions before it ends \(FAILED: .*sold out.*\); a step is failing`, shown.out)
	s.requireRun(t, "signal trip go", exitProblemFound, "is undoing its actions, so it reads no more signals")
	s.requireRun(t, "show -flow -json trip", exitOK, `"undoing":["flight","hotel"],"undone":["car"]}`)
	s.requireRun(t, "list -flow -json -status RETRYING", exitOK, `"active_path":"undo hotel"`)
	s.requireRun(t, "stuck -flow -json", exitOK, `"call":"undo hotel"`, `"failing":true`)
	s.requireRun(t, "doctor -flow -json", exitProblemFound, "1 run has a step that has been failing", "desk closed")

	clear(undoErrors)
	s.requireRun(t, "retry -flow -yes trip", exitOK)
	s.drain(t)
	shown = s.requireRun(t, "show -flow trip", exitOK, "FAILED", "undone actions: flight, hotel, car\n")
	require.NotRegexp(t, "undoing|mongostore resume", shown.out)
	s.requireRun(t, "resume -flow -yes trip", exitProblemFound, "may have undone work", "help redo")
}
