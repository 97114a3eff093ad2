package mongostoretest_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/mongostoretest"
)

// These files have format 1. Never write them again, because they prove that CheckRuns reads the files that users have saved.
const (
	orderRunsPath  = "testdata/order-runs.json"
	variedRunsPath = "testdata/varied-runs.json" // the runs of startVariedRuns
)

type purchase struct{ Cents int }

// deployment is an engine with its own database, clock and record of commands.
type deployment struct {
	*flow.Engine
	store    *mongostore.Store
	clock    mongostoretest.Clock
	commands mongotest.Commands
}

func newDeployment(t *testing.T, codec mongostore.Codec, opts flow.Options) *deployment {
	t.Helper()
	d, server := new(deployment), mongotest.AnyServer(t)
	client := server.Client(t, options.Client().SetMonitor(d.commands.Monitor()))
	_, database := server.Database(t)
	d.store = storetest.New(t, client, mongostore.Config{Database: database, Clock: &d.clock, Codec: codec})
	d.Engine = storetest.NewEngine(t, d.store, opts)
	return d
}

// check returns the failures of CheckRuns, which must send no command.
func (d *deployment) check(t *testing.T, path string) string {
	t.Helper()
	d.commands.Reset()
	output := failureOutput(t, func(tb testing.TB) { mongostoretest.CheckRuns(tb, d.Engine, path) })
	require.Empty(t, d.commands.Names())
	return output
}

func succeed(context.Context) error { return nil }

func registerOrder[In any](e *flow.Engine, signal string, steps ...string) *flow.Workflow[In, string] {
	return flow.Register(e, "order", func(c *flow.Context, _ In) (string, error) {
		for _, step := range steps {
			if err := flow.Do(c, step, succeed); err != nil {
				return "", err
			}
		}
		return flow.WaitForSignal[string](c, signal, 48*time.Hour)
	})
}

// reversingCodec stores bytes that are not JSON.
type reversingCodec struct{}

func (reversingCodec) Marshal(v any) ([]byte, error) {
	data, err := json.Marshal(v)
	slices.Reverse(data)
	return data, err
}

func (reversingCodec) Unmarshal(data []byte, v any) error {
	slices.Reverse(data)
	return json.Unmarshal(data, v)
}

func variedOptions() flow.Options {
	return flow.Options{
		Queue: "billing", Limits: map[string]flow.Limit{"bank": {Total: flow.Quota{Rate: 1, Per: 24 * time.Hour}}},
	}
}

// registerVaried registers a workflow whose input selects a kind of run. The action's input has the type In. The name renamed is changed.
func registerVaried[In any](e *flow.Engine, in In, renamed string) *flow.Workflow[string, string] {
	name := func(s string) string {
		if s == renamed {
			return s + "2"
		}
		return s
	}
	pay := flow.RegisterAction(e, name("pay"), func(context.Context, In) (int64, error) { return 1<<60 + 1, nil },
		func(context.Context, In, int64) error { return errors.New("the bank is <down>") },
		flow.StepOptions{Backoff: func(int) time.Duration { return 24 * time.Hour }})
	var w *flow.Workflow[string, string]
	w = flow.Register(e, "varied", func(c *flow.Context, kind string) (_ string, err error) {
		switch kind {
		case "parent":
			return flow.RunChild(c, w, name("child"), "idle")
		case "kept":
			_, err = pay.Do(c, "deposit", in)
			flow.Keep(c)
		case "undoing":
			_, err = pay.Do(c, "deposit", in)
			return "", cmp.Or(err, errors.New("out of stock"))
		case "limited":
			err = flow.ForEach(c, []string{"a", "b"}, 1, func(c *flow.Context, _ int, item string) error {
				return flow.Do(c, "transfer "+item, succeed, flow.StepOptions{Ticket: flow.Ticket{Limit: "bank", Key: name("key")}})
			})
		case "rewound":
			err = cmp.Or(flow.Do(c, name("quote"), succeed), flow.Do(c, "draft", succeed), flow.Do(c, "send", succeed))
		case "signalled":
			_, err = flow.WaitForSignal[string](c, name("approved"), 48*time.Hour)
		}
		return "", cmp.Or(err, flow.Sleep(c, "rest", 48*time.Hour))
	})
	return w
}

// startVariedRuns leaves the runs of registerVaried unfinished, next to a schedule and a finished run.
func startVariedRuns(t *testing.T, d *deployment) {
	t.Helper()
	ctx, w := t.Context(), registerVaried(d.Engine, purchase{4200}, "")
	w.Schedule("yearly", func(after time.Time) time.Time { return after.AddDate(1, 0, 0) }, func(time.Time) string { return "idle" })
	for _, kind := range []string{"parent", "kept", "undoing", "limited", "rewound", "signalled", "finished"} {
		_, err := w.Start(ctx, kind, kind)
		require.NoError(t, err)
	}
	require.NoError(t, d.Signal(ctx, "signalled", "approved", "yes", ""))
	require.NoError(t, d.Terminate(ctx, "finished", "not needed"))
	d.clock.RunFor(t, time.Minute, d.Engine)
	_, err := d.Store().Pause(ctx, "rewound")
	require.NoError(t, err)
	require.NoError(t, d.Rewind(ctx, "rewound", "step draft", "step send"))
	_, err = w.Start(ctx, "new", "idle")
	require.NoError(t, err)
}
