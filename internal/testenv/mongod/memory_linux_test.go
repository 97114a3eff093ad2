package mongod

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAvailableMemoryIsBelowTotal(t *testing.T) {
	t.Parallel()
	var machine syscall.Sysinfo_t
	require.NoError(t, syscall.Sysinfo(&machine))
	available := availableMemory()
	require.Positive(t, available)
	require.Less(t, available, uint64(machine.Totalram)*uint64(machine.Unit)) //nolint:unconvert // Totalram is uint32 on 32-bit platforms
}
