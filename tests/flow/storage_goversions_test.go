package flow_test

import (
	"context"
	"encoding/json"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/flow"
)

// Go 1.26 stores the field as Price, and Go 1.27 as €.
type renamedByGo127 struct {
	Price int `json:"€"`
}

// storePrices waits until a later deploy replaces it with addPrices. It stores an input and a step's result in the given form.
func storePrices(c *flow.Context, stored json.RawMessage) (int, error) {
	if _, err := flow.Step(c, "quote", func(context.Context) (json.RawMessage, error) { return stored, nil }); err != nil {
		return 0, err
	}
	return flow.WaitForSignal[int](c, "tip", time.Hour)
}

func addPrices(c *flow.Context, in renamedByGo127) (int, error) {
	quote, err := flow.Step(c, "quote", func(context.Context) (renamedByGo127, error) { return renamedByGo127{}, nil })
	if err != nil {
		return 0, err
	}
	tip, err := flow.WaitForSignal[renamedByGo127](c, "tip", time.Hour)
	return in.Price + quote.Price + tip.Price, err
}

func TestRunContinuesInEveryGoVersion(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		before, after := f.engine(flow.Options{}), f.engine(flow.Options{})
		stores, adds := flow.Register(before, "job", storePrices), flow.Register(after, "job", addPrices)
		for _, name := range []string{"Price", "€"} {
			stored := json.RawMessage(`{"` + name + `":5}`)
			start(f, stores, name, stored)
			f.drain(before)
			require.NoError(t, before.Signal(f.ctx(), name, "tip", stored, ""))

			f.drain(after)

			require.Equal(t, 15, result(f, adds.Handle(name)))
		}
	})
}
