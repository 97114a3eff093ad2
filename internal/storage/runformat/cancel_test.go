package runformat

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestUndoingRunIsNotReportedAsIgnoringItsCancellation(t *testing.T) {
	t.Parallel()
	s := State{Cancel: true, CancelReceipt: CancelReceipt{Call: "sleep month"}}
	require.NotEmpty(t, s.ExplainCancellation(Retrying))
	s.Undoing.Steps = []string{"charge"}
	require.Empty(t, s.ExplainCancellation(Retrying))
}
