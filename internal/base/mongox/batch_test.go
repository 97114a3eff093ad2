package mongox

import (
	"testing"

	"github.com/stretchr/testify/assert"
)

func TestSplitBatches(t *testing.T) {
	t.Parallel()
	const half = maxBatchBytes / 2
	for name, c := range map[string]struct {
		sizes []int
		want  [][]int
	}{
		"empty":          {},
		"at the limit":   {[]int{half, half}, [][]int{{half, half}}},
		"over the limit": {[]int{half, half, 1}, [][]int{{half, half}, {1}}},
		"oversized item": {[]int{1, 3 * half, 2}, [][]int{{1}, {3 * half}, {2}}},
	} {
		assert.Equal(t, c.want, SplitBatches(c.sizes, func(n int) int { return n }), name)
	}
}
