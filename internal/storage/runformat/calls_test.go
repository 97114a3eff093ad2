package runformat

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCallNamesKeepTheirSpellingAndRoundTrip(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"a", "two words", " ", "7 up", "x#2", "retry 1 x", "a, b", "previous run x", "a: signal b"} {
		for _, c := range []struct {
			built, stored string
			parsed        Call
		}{
			{StepCall(name, 0), "step %s", Call{Kind: StepKind}},
			{StepCall(name, 12), "retry 12 %s", Call{Kind: StepKind, Resumes: 12}},
			{ChildCall(name, 0), "child %s", Call{Kind: ChildKind}},
			{ChildCall(name, 1), "retry-child 1 %s", Call{Kind: ChildKind, Resumes: 1}},
			{SignalCall(name, 3), "signal %s#3", Call{Kind: SignalKind, Wait: 3}},
			{ChildStartKind.Call(name), "start %s", Call{Kind: ChildStartKind}},
			{SleepKind.Call(name), "sleep %s", Call{Kind: SleepKind}},
			{SelectKind.Call(name), "select %s", Call{Kind: SelectKind}},
			{NowKind.Call(name), "now %s", Call{Kind: NowKind}},
			{MapKind.Call(name), "map %s", Call{Kind: MapKind}},
			{ActionKind.Call(name), "action %s", Call{Kind: ActionKind}},
			{KeepKind.Call(name), "keep %s", Call{Kind: KeepKind}},
			{UndoKind.Call(name), "undo %s", Call{Kind: UndoKind}},
			{PreviousRunKind.Call(name), "previous run %s", Call{Kind: PreviousRunKind}},
			{Ticket{Limit: name}.CallName(), "limit %s", Call{Kind: LimitKind}},
			{CallKind("unknown").Call(name), "unknown %s", Call{Kind: "unknown"}},
		} {
			c.parsed.Name = name
			require.Equal(t, fmt.Sprintf(c.stored, name), c.built)
			require.Equal(t, c.parsed, ParseCall(c.built))
		}
	}
}

func TestSelectSourceRoundTripsIfBothNamesContainTheSeparator(t *testing.T) {
	t.Parallel()
	const wantCall, wantSignal = "select a: signal b", "c: signal d"
	source := SelectSourceCall(wantCall, wantSignal)
	require.Equal(t, "select a: signal b: signal c: signal d", source)
	isPending := map[string]bool{wantCall: true, source: true}

	call, signal := ParseSelectSource(source, isPending)
	require.Equal(t, []string{wantCall, wantSignal}, []string{call, signal})
	call, _ = ParseSelectSource(wantCall, isPending)
	require.Empty(t, call)
}
