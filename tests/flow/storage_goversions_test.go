package flow_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/codec"
)

// Go 1.26 stores the field as Price, and Go 1.27 as €.
type renamedByGo127 struct {
	Price int `json:"€"`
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
		"Action": func(e *flow.Engine, effect effectFunc) error {
			charge := flow.RegisterAction(e, "charge", func(ctx context.Context, _ int) (renamedByGo127, error) { return effect(ctx) },
				func(context.Context, int, renamedByGo127) error { return nil })
			return procedure(e, func(c *flow.Context) error { _, err := charge.Do(c, "charge", 1); return err })
		},
		"Result": func(e *flow.Engine, effect effectFunc) error {
			_, err := registerFunc(e, func(*flow.Context) (renamedByGo127, error) { return effect(t.Context()) }).Start(t.Context(), "run", 0)
			return err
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
