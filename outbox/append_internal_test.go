package outbox

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAppendBatchLen checks that a batch is limited by its number of events, its number of lanes and the size
// of its names.
func TestAppendBatchLen(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", maxNameBytes)
	for name, c := range map[string]struct {
		n    int
		each encodedMessage
		want int
	}{
		"few":                              {3, encodedMessage{id: "e", key: "k", handlers: []string{"h"}}, 3},
		"event limit":                      {maxAppendEvents + 1, encodedMessage{id: "e", key: "k", handlers: []string{"h"}}, maxAppendEvents},
		"lane limit":                       {1000, encodedMessage{id: "e", key: "k", handlers: make([]string, 1000)}, maxAppendLanes / 1000},
		"no lanes without a key":           {1000, encodedMessage{id: "e", handlers: make([]string, 1000)}, 1000},
		"single event over the lane limit": {2, encodedMessage{id: "e", key: "k", handlers: make([]string, maxAppendLanes+1)}, 1},
		"long ids":                         {10_000, encodedMessage{id: long, handlers: []string{"h"}}, maxAppendNameBytes / (maxNameBytes + 16)},
		"long keys":                        {10_000, encodedMessage{id: "e", key: long, handlers: []string{""}}, maxAppendNameBytes / (maxNameBytes + 16)},
		"long handlers":                    {10_000, encodedMessage{id: "e", key: "kk", handlers: []string{long[2:], long[2:]}}, maxAppendNameBytes / 2 / (maxNameBytes + 16)},
	} {
		entries := make([]encodedMessage, c.n)
		for i := range entries {
			entries[i] = c.each
		}
		require.Equal(t, c.want, appendBatchLen(entries), name)
	}
}
