package causes

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestDifferenceMasksOnlyTheVaryingPartsOfTheCall(t *testing.T) {
	t.Parallel()
	const missed, remedy = "workflow \"order 2\" does not reach the stored call %q", "If so, restore it."
	for _, c := range []struct{ id, call, want string }{
		{"alice", "start alice/ship", "start */ship"},
		{"alice", "start ship-alice", "start ship-*"},
		{"alice", "start alice/ship~2", "start */ship"},
		{"ship", "start ship/ship", "start */ship"},
		{"a\"\n", "start a\"\n/ship", "start */ship"},
		{"a", "step charge", "step charge"},
		{"n", "step a\n", "step a\n"},
		{"charge", "step charge", "step charge"},
		{"alice", "start alice", "start *"},
		{"step", "step charge", "step charge"},
		{"order", "step charge", "step charge"},
		{"7", "step item17", "step item*"},
		{"r", "step send 123e4567-e89b-12d3-a456-426614174000", "step send *"},
		{"r", "version", "version"},
	} {
		text := fmt.Sprintf(missed, c.call)
		want := Difference{Text: text, Group: fmt.Sprintf(missed, c.want), Remedy: remedy}
		require.Equal(t, want, ParseDifference(text+"\n"+remedy+"\nThe replay returns.", c.id))
	}
	require.Zero(t, ParseDifference("panic: "+fmt.Sprintf(missed, "step a")+"\n"+remedy, "r"))
}
