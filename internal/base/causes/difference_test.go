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

// Tests of the command check these groups against the errors that package flow really stores.
func TestDifferenceGroupsEachKindOfError(t *testing.T) {
	t.Parallel()
	const (
		missed = `workflow "order" does not reach the stored call "step charge", but stops at the new call `
		held   = `workflow "order" holds the wait "signal paid#%s", because the signal `
		lacks  = `, which main.Paid does not read, and lacks ["Cents"], which would be zero`
	)
	heldText := fmt.Sprintf(held, "2")
	heldGroup := fmt.Sprintf(held, "*")
	for _, c := range []struct{ text, group string }{
		{missed + `"start alice/check~2"`, missed + `"start */check"`},
		{missed + `"step \"a\" 7\\"`, missed + `"step \"a\" *\\"`},
		{
			`workflow "order" passes another input to the stored call "action pay alice 3"`,
			`workflow "order" passes another input to the stored call "action pay * *"`,
		},
		{
			`workflow "order" has changed the order of its items, so another item reaches the call "step price 17"`,
			`workflow "order" has changed the order of its items, so another item reaches the call "step price *"`,
		},
		{`"pay alice" has begun as a step, but is now an action`, `"pay *" has begun as a step, but is now an action`},
		{
			`"select news 3" has chosen "child alice/ship", which is no longer among its sources`,
			`"select news *" has chosen "child */ship", which is no longer among its sources`,
		},
		{
			`the run would end FAILED without reaching "step a", "step b", and 3 more, which a rewind has kept`,
			`the run would end * without reaching *, which a rewind has kept`,
		},
		{`the run has version 2, but this engine's code has version 1`, `the run has version 2, but this engine's code has version 1`},
		{`the workflow has not reached its next calls within a minute`, `the workflow has not reached its next calls within a minute`},
		{heldText + `"note alice" is unexpected`, heldGroup + `"note *" is unexpected`},
		{heldText + `"paid" cannot be decoded into T`, heldGroup + `"paid" cannot be decoded into T`},
		{heldText + `"paid" cannot be decoded into T: the member "a.3" is not of type int`, heldGroup + `"paid" cannot be decoded into T`},
		{heldText + `"paid" cannot be read: the object at "/a/3" has ["x" "y"]` + lacks, heldGroup + `"paid" cannot be read: *` + lacks},
		{heldText + `"paid" cannot be read: the payload has ["a very long...`, heldGroup + `"paid" cannot be read: *`},
		{heldText + `"piad" is unread`, heldGroup + `"piad" is unread`}, // the error of an older run
		{`the input cannot be decoded into int: number 12345.5`, `the input cannot be decoded into int: *`},
		{
			"the checkpoint step a\n7 cannot be decoded into int: no value is stored",
			"the checkpoint step a\n* cannot be decoded into int: no value is stored",
		},
		{
			`rewind the run to "step 7", and resolve it again: its resolved result has the member "/a/3/b", which the type T would lose`,
			`rewind the run to "step *", and resolve it again: its resolved result has the member "/a/*/b", which the type T would lose`,
		},
		{
			`undo the action by hand, and resolve "undo alice 1": its resolved result cannot be decoded into int: x`,
			`undo the action by hand, and resolve "undo * *": its resolved result cannot be decoded into int: *`,
		},
	} {
		require.Equal(t, Difference{Text: c.text, Group: c.group, Remedy: "Fix it."}, ParseDifference(c.text+"\nFix it.", "alice"))
		require.Zero(t, ParseDifference("panic: "+c.text+"\nFix it.", "alice"))
	}
}

func TestAdviceOmitsALineThatDescribesOneRun(t *testing.T) {
	t.Parallel()
	const cause = `the run would end FAILED without reaching "step a", which a rewind has kept`
	require.Equal(t, []string{"Fix it.", "If not, stop."}, ParseDifference(cause+"\nFix it.\nIf not, stop.", "r").Advice())
	require.Equal(t, []string{"Fix it."}, ParseDifference(cause+"\nFix it.\nIts error is: a\nIf b", "r").Advice())
	require.Empty(t, ParseDifference(cause, "r").Advice())
}

func TestHeldWaitWithADeadlineKeepsBothLinesOfItsAdvice(t *testing.T) {
	t.Parallel()
	const cause = `workflow "w" holds the wait "signal a#1", because the signal "a" cannot be decoded into T: the member "b" is no int`
	require.Equal(t, []string{"Fix it.", "If not, stop."}, ParseDifference(cause+"\nFix it.\nIf not, stop.", "r").Advice())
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
