package groupcommit

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMatchedLeavesTheAnswerForWait(t *testing.T) {
	t.Parallel()
	for _, answer := range []Answer{{Matched: true}, {Refused: true}} {
		held := &HeldUp{answer: make(chan Answer, 1)}
		require.False(t, held.Matched())
		held.answer <- answer
		require.Equal(t, answer.Matched, held.Matched())
		require.Equal(t, answer, held.Wait(t.Context()))
	}
}
