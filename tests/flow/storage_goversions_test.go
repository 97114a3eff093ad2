package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/codec"
)

// Go 1.26 stores the field as Price, and Go 1.27 as €.
type renamedByGo127 struct {
	Price int `json:"€"`
}

func TestTypeThatGo127ChangesCannotBeRegistered(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, check := f.engine(flow.Options{}), require.NotPanics
		if codec.UsesJSONv2 {
			check = require.Panics
		}
		check(t, func() { flow.Register[renamedByGo127, int](e, "in", nil) })
		check(t, func() { flow.Register[int, renamedByGo127](e, "out", nil) })
		check(t, func() {
			flow.RegisterAction(e, "charge", func(context.Context, int) (out renamedByGo127, _ error) { return out, nil },
				func(context.Context, int, renamedByGo127) error { return nil })
		})
	})
}

func TestResultThatGo127WouldMisreadIsDamaged(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e, _ := startFunc(f, func(c *flow.Context) (int, error) {
			_, err := flow.Step(c, "price", func(context.Context) (map[string]int, error) { return map[string]int{"Price": 5}, nil })
			return 0, err
		})
		f.drain(e)

		var read renamedByGo127
		err := f.describe(e, "run").Checkpoints[0].Decode(&read)

		if codec.UsesJSONv2 {
			require.ErrorIs(t, err, mongostore.ErrDamaged)
			return
		}
		require.NoError(t, err)
		require.Equal(t, 5, read.Price)
	})
}

// A rebuild with Go 1.27 must not fail a step after its effect, pass over a signal or lose a reply.
func TestTypeThatGo127ChangesStopsARunBeforeItsEffect(t *testing.T) {
	type effectFunc = func(context.Context) (renamedByGo127, error)
	procedure := func(e *flow.Engine, fn func(*flow.Context) error) error {
		_, err := registerProcedure(e, "job", fn).Start(t.Context(), "run", 0)
		return err
	}
	for name, startRun := range map[string]func(*flow.Engine, effectFunc) error{
		"Step": func(e *flow.Engine, effect effectFunc) error {
			return procedure(e, func(c *flow.Context) error { _, err := flow.Step(c, "charge", effect); return err })
		},
		"WaitForSignal": func(e *flow.Engine, _ effectFunc) error {
			return procedure(e, func(c *flow.Context) error {
				_, err := flow.WaitForSignal[renamedByGo127](c, "price", time.Hour)
				return err
			})
		},
		"Select": func(e *flow.Engine, _ effectFunc) error {
			return procedure(e, func(c *flow.Context) error {
				_, err := flow.Select(c, "any", time.Hour, flow.OnSignal[renamedByGo127]("price"))
				return err
			})
		},
		"Answer": func(e *flow.Engine, effect effectFunc) error {
			return procedure(e, func(c *flow.Context) error {
				return flow.Answer(c, "price", time.Hour, func(any) renamedByGo127 { reply, _ := effect(t.Context()); return reply })
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			onAnyServer(t, func(t *testing.T, f *fixture) {
				e, effects := f.engine(flow.Options{}), 0
				require.NoError(t, startRun(e, func(context.Context) (renamedByGo127, error) { effects++; return renamedByGo127{5}, nil }))
				require.NoError(t, e.Signal(f.ctx(), "run", "price", map[string]int{"Price": 5}, ""))

				f.drain(e)

				if !codec.UsesJSONv2 {
					f.requireStatus(e, "run", "DONE")
					return
				}
				f.requireStatus(e, "run", "RETRYING")
				require.Contains(t, f.describe(e, "run").Pending[0].Error, "renamedByGo127.Price")
				require.Zero(t, effects)
			})
		})
	}
}
