package outbox

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAppendBatchLen shows how many events one command takes, by their number, their lanes and the
// bytes of their names.
func TestAppendBatchLen(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", maxNameBytes)
	for name, c := range map[string]struct {
		n    int
		each encodedMessage
		want int
	}{
		"few":                    {3, encodedMessage{id: "e", key: "k", handlers: []string{"h"}}, 3},
		"as many as are allowed": {maxAppendEvents + 1, encodedMessage{id: "e", key: "k", handlers: []string{"h"}}, maxAppendEvents},
		"lanes of many handlers": {1000, encodedMessage{id: "e", key: "k", handlers: make([]string, 1000)}, maxAppendLanes / 1000},
		"no lanes without a key": {1000, encodedMessage{id: "e", handlers: make([]string, 1000)}, 1000},
		"one that is too much":   {2, encodedMessage{id: "e", key: "k", handlers: make([]string, maxAppendLanes+1)}, 1},
		"long ids":               {10_000, encodedMessage{id: long, handlers: []string{"h"}}, maxAppendNameBytes / (maxNameBytes + 16)},
		"long keys":              {10_000, encodedMessage{id: "e", key: long, handlers: []string{""}}, maxAppendNameBytes / (maxNameBytes + 16)},
		"long handlers":          {10_000, encodedMessage{id: "e", key: "kk", handlers: []string{long[2:], long[2:]}}, maxAppendNameBytes / 2 / (maxNameBytes + 16)},
	} {
		entries := make([]encodedMessage, c.n)
		for i := range entries {
			entries[i] = c.each
		}
		require.Equal(t, c.want, appendBatchLen(entries), name)
	}
}
