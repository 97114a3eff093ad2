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

func TestDifferenceNamesTheNewCall(t *testing.T) {
	t.Parallel()
	const missed = `workflow "order" does not reach the stored call "step charge"`
	for call, masked := range map[string]string{
		"step check": "step check", "start alice/check~2": "start */check", "signal x#1": "signal x#*",
		`step "a" was added\`: `step "a" was added\`,
	} {
		remedy := fmt.Sprintf("If the new call %q was added, guard it.", call)
		const format = missed + ", but stops at the new call %q"
		want := Difference{Text: fmt.Sprintf(format, call), Group: fmt.Sprintf(format, masked), Remedy: remedy}
		require.Equal(t, want, ParseDifference(missed+"\n"+remedy, "alice"))
	}
}

func TestDifferenceCoversChangedTypesAndRewinds(t *testing.T) {
	t.Parallel()
	const rewind = `the run is cancelled, but the rewind to "step tax" has put "signal ok#%s" ahead of the kept call "start %s/pay"`
	for text, group := range map[string]string{
		`the input cannot be decoded into int: number 12345.5`: `the input cannot be decoded into int: number *.5`,
		`the checkpoint step 7 cannot be decoded into int`:     `the checkpoint step * cannot be decoded into int`,
		fmt.Sprintf(rewind, "1", "alice"):                      fmt.Sprintf(rewind, "*", "*"),
	} {
		require.Equal(t, Difference{Text: text, Group: group, Remedy: "If so, fix it."}, ParseDifference(text+"\nIf so, fix it.", "alice"))
	}
}

func TestUnusableResultsAreGroupedByCallAndField(t *testing.T) {
	t.Parallel()
	const format, remedy = "%s has succeeded, but its result cannot be stored: %s", "If so, resume the run."
	for _, c := range []struct {
		subject, cause, maskedSubject, maskedCause string
		needsResume                                bool
	}{
		{`the call "step ship 7"`, "Items[3].Weight is +Inf", `the call "step ship *"`, "Items[*].Weight is +Inf", true},
		{`the call "step ship alice"`, "has 16000000 bytes", `the call "step ship *"`, "has * bytes", true},
		{`the call "step ship"`, "first\nsecond", `the call "step ship"`, "first\nsecond", true},
		{`workflow "order 2"`, "/Items/12/Weight", `workflow "order 2"`, "/Items/*/Weight", false},
	} {
		text := fmt.Sprintf(format, c.subject, c.cause)
		want := Difference{Text: text, Group: fmt.Sprintf(format, c.maskedSubject, c.maskedCause), Remedy: remedy, NeedsResume: c.needsResume}
		require.Equal(t, want, ParseDifference(text+"\n"+remedy, "alice"))
	}
}
