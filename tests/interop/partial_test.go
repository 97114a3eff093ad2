package interop

import (
	"encoding/json"
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
)

// partial is what a Go program has that needs three of harel's members.
type partial struct {
	mongostore.Header
	Context  map[string]any `json:"context"`
	Priority int            `json:"priority"`
	Error    *string        `json:"error"`
}

// testPartialTurns: harel and a Go program that knows little of what harel keeps commit on
// one execution in turns. What harel wrote stays, to the last digit.
func testPartialTurns(t *testing.T, b *bundle) {
	b.harel.call("write_kinds", nil, nil)
	const id = "waiting-deferred"
	first := b.harel.load(id)
	exe := decoded(t, first)
	exe.Context = withField(exe.Context, "huge", "1180591620717411303424")
	exe.Context = withField(exe.Context, "float", "1.0")
	b.harel.commit(harelCommit{Data: encoded(t, exe)})
	for round := range rounds {
		before := b.harel.load(id)
		name := fmt.Sprintf("go-%03d", round)
		var p partial
		_, err := b.store.Update(t.Context(), id, &p, mongostore.UpdateOptions{}, func(*mongostore.Changes) error {
			p.ActivePath, p.Priority = "Go."+name, round%5
			p.Context[name] = round
			return nil
		})
		require.NoError(t, err)
		requireSameSnapshot(t, before, b.harel.load(id), "version", "active_path", "priority", "context")

		exe = decoded(t, b.harel.load(id))
		require.Equal(t, []any{"Go." + name, round % 5}, []any{exe.ActivePath, exe.Priority})
		exe.Context = withField(exe.Context, fmt.Sprintf("harel-%03d", round), "616581622363398142")
		b.harel.commit(harelCommit{Data: encoded(t, exe)})
	}
	last := decoded(t, b.harel.load(id))
	require.EqualValues(t, decoded(t, first).Version+1+2*rounds, last.Version)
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
