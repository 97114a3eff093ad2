package mongod

import (
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAvailableMemoryIsPartOfAll(t *testing.T) {
	t.Parallel()
	var machine syscall.Sysinfo_t
	require.NoError(t, syscall.Sysinfo(&machine))
	available := memoryAvailable()
	require.Positive(t, available)
	require.Less(t, available, uint64(machine.Totalram)*uint64(machine.Unit)) //nolint:unconvert // on other machines it has 32 bits
}
