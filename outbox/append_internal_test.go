package outbox

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// TestAppendBatchLen checks that a batch is limited by its number of events, its number of key queues and the size
// of its names.
func TestAppendBatchLen(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("x", maxIdentifierBytes)
	for name, c := range map[string]struct {
		n    int
		each encodedMessage
		want int
	}{
		"few":                              {3, encodedMessage{id: "e", orderingKey: "k", handlers: []string{"h"}}, 3},
		"event limit":                      {maxEventsPerAppendBatch + 1, encodedMessage{id: "e", orderingKey: "k", handlers: []string{"h"}}, maxEventsPerAppendBatch},
		"lane limit":                       {1000, encodedMessage{id: "e", orderingKey: "k", handlers: make([]string, 1000)}, maxKeyedDeliveriesPerAppendBatch / 1000},
		"no lanes without a key":           {1000, encodedMessage{id: "e", handlers: make([]string, 1000)}, 1000},
		"single event over the lane limit": {2, encodedMessage{id: "e", orderingKey: "k", handlers: make([]string, maxKeyedDeliveriesPerAppendBatch+1)}, 1},
		"long ids":                         {10_000, encodedMessage{id: long, handlers: []string{"h"}}, maxIdentifierBytesPerAppendBatch / (maxIdentifierBytes + 16)},
		"long keys":                        {10_000, encodedMessage{id: "e", orderingKey: long, handlers: []string{""}}, maxIdentifierBytesPerAppendBatch / (maxIdentifierBytes + 16)},
		"long handlers":                    {10_000, encodedMessage{id: "e", orderingKey: "kk", handlers: []string{long[2:], long[2:]}}, maxIdentifierBytesPerAppendBatch / 2 / (maxIdentifierBytes + 16)},
	} {
		entries := make([]encodedMessage, c.n)
		for i := range entries {
			entries[i] = c.each
		}
		require.Equal(t, c.want, countMessagesFittingInBatch(entries), name)
	}
}
