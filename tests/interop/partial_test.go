package interop

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// partialExecution declares only three of harel's snapshot fields, besides the Header.
type partialExecution struct {
	mongostore.Header
	Context  map[string]any `json:"context"`
	Priority int            `json:"priority"`
	Error    *string        `json:"error"`
}

// testPartialStruct alternates commits between harel and a Go type that lacks most of harel's fields. Every
// value that harel wrote must be preserved exactly.
func testPartialStruct(t *testing.T, b *fixture) {
	b.harel.call("write_scenarios", nil, nil)
	const id = "waiting-deferred"
	first := b.harel.load(id)
	exe := decodeSnapshot(t, first)
	exe.Context = withField(exe.Context, "huge", "1180591620717411303424")
	exe.Context = withField(exe.Context, "float", "1.0")
	b.harel.commit(harelCommit{Data: encodeSnapshot(t, exe)})
	for round := range rounds {
		before := b.harel.load(id)
		name := fmt.Sprintf("go-%03d", round)
		var p partialExecution
		_, err := b.store.Update(t.Context(), id, &p, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			p.ActivePath, p.Priority = "Go."+name, round%5
			p.Context[name] = round
			return nil
		})
		require.NoError(t, err)
		requireSameSnapshot(t, before, b.harel.load(id), "version", "active_path", "priority", "context")

		exe = decodeSnapshot(t, b.harel.load(id))
		require.Equal(t, []any{"Go." + name, round % 5}, []any{exe.ActivePath, exe.Priority})
		exe.Context = withField(exe.Context, fmt.Sprintf("harel-%03d", round), "616581622363398142")
		b.harel.commit(harelCommit{Data: encodeSnapshot(t, exe)})
	}
	last := decodeSnapshot(t, b.harel.load(id))
	require.EqualValues(t, decodeSnapshot(t, first).Version+1+2*rounds, last.Version)
	var context map[string]json.RawMessage
	require.NoError(t, json.Unmarshal(last.Context, &context))
	require.Equal(t, []string{"1180591620717411303424", "1.0"}, []string{string(context["huge"]), string(context["float"])})
	for round := range rounds {
		require.Equal(t, fmt.Sprint(round), string(context[fmt.Sprintf("go-%03d", round)]))
		require.Equal(t, "616581622363398142", string(context[fmt.Sprintf("harel-%03d", round)]))
	}
	requireSameSnapshot(t, first, b.harel.load(id), "version", "active_path", "priority", "context", "updated_at")
	b.damage.requireNone(t)
}
