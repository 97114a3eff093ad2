package codec

import (
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// The test is not parallel, because it measures the allocations of the whole process.
func TestPathOfANestedNumberNeedsMemoryInProportionToItsLength(t *testing.T) {
	const depth = 2000
	key := strings.Repeat("k", 50)
	text := []byte(strings.Repeat(`{"`+key+`":[0,`, depth) + "7" + strings.Repeat("]}", depth))
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	path := pathOfLiteral(text, "7")
	runtime.ReadMemStats(&after)
	require.Equal(t, strings.Repeat("."+key+"[1]", depth), path)
	require.Less(t, after.TotalAlloc-before.TotalAlloc, uint64(50*len(text)))
}
