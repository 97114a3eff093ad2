package flow_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// registerUsageMeter registers an entity that carries its sum through ContinueAsNew, and bills it after a quiet hour.
func registerUsageMeter(e *flow.Engine, bill func(sum int)) intWorkflow {
	return flow.Register(e, "meter", func(c *flow.Context, sum int) (int, error) {
		units, err := flow.WaitForSignal[int](c, "usage", time.Hour)
		if err == nil {
			return 0, flow.ContinueAsNew(sum + units)
		}
		return sum, new(stepJournal).do(c, "bill", func() { bill(sum) })
	})
}

func TestRunStartsOverWithItsFirstInput(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	for name, test := range map[string]struct {
		patch func(fields map[string]any)
		want  []int
	}{
		"started by this release":       {func(map[string]any) {}, []int{40, 1, 1}},
		"started by an earlier release": {func(fields map[string]any) { delete(fields, "first_options") }, []int{40, 1, 1}},
		"continued by an earlier release": {func(fields map[string]any) {
			delete(fields, "first_options")
			fields["restarts"] = 1
		}, []int{40, 41, 42}},
		"replaced by an earlier release, which keeps unknown members": {func(fields map[string]any) {
			fields["restarts"], fields["generation"], fields["first_input"] = 1, "659200800102030405060708", map[string]any{"json": "500"}
		}, []int{40, 41, 42}},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				var bills []int
				var w intWorkflow
				send := func(units int) {
					_, err := w.SignalWithStart(f.ctx(), "r", 0, "usage", units, "")
					f.expectNoError(err)
				}
				e := f.engine(flow.Options{})
				w = registerUsageMeter(e, func(sum int) {
					if bills = append(bills, sum); len(bills) < 3 {
						send(1)
					}
				})
				for range 4 {
					send(10)
				}
				patchSnapshot(f, e, "r", test.patch)

				f.clock.RunUntilIdle(t, e)

				require.Equal(t, test.want, bills)
			})
		})
	}
}

func TestSignalThatArrivesWhileTheRunFailsIsHandled(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var log mongotest.LogBuffer
		var ends stepJournal
		e := f.engineOn(f.client, mongostore.Config{Clock: f.clock, Logger: slog.New(slog.NewTextHandler(&log, nil))},
			flow.Options{OnFinish: func(r flow.FinishedRun) { ends.add(r.Status) }})
		var w *flow.Workflow[int, string]
		w = registerFunc(e, func(c *flow.Context) (string, error) {
			edit, _ := flow.WaitForSignal[string](c, "item", 0)
			return edit, flow.Do(c, "index", func(context.Context) error {
				if edit == "corrected" {
					return nil
				}
				signalWithStart(f, w, "corrected")
				return mongostore.Permanent(errors.New("syntax error"))
			})
		})
		run := signalWithStart(f, w, "malformed")

		f.drain(e)

		require.Equal(t, "corrected", result(f, run))
		require.Equal(t, []string{"FAILED", "DONE"}, ends.all())
		require.Regexp(t, "a new run has replaced a failed one.*syntax error", log.String())
	})
}

func TestRunThatFailsBeforeItReadsASignalDoesNotLoop(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		var steps stepJournal
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, round int) (int, error) {
			if _ = steps.do(c, fmt.Sprint(round)); round == 0 {
				return 0, flow.ContinueAsNew(1)
			}
			return 0, errors.New("down")
		})
		signalWithStart(f, w, "a")
		signalWithStart(f, w, "b") // arrives during the run, and so causes one more

		f.drain(e)

		f.requireStatus(e, "r", "FAILED")
		require.Equal(t, []string{"0", "1", "0", "1"}, steps.all())
		require.Equal(t, 2, f.describe(e, "r").UnreadSignals)
	})
}

func TestRunThatFailsAfterReadingOnlyAReplyDoesNotLoop(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := flow.Register(e, "w", func(c *flow.Context, round int) (int, error) {
			if _ = awaitBareSignal(c, "paid"); round == 0 {
				return 0, flow.ContinueAsNew(1)
			}
			return 0, errors.New("down")
		})
		signalWithStart(f, w, "a")
		for range 2 {
			require.NoError(t, e.Signal(f.ctx(), "r", "paid", nil, ""))
			f.drain(e)
		}
		f.requireStatus(e, "r", "FAILED")
	})
}
