package outbox_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func TestEarlierDeadLettersAreThoseOfTheHandlerAndKey(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "stores many documents")
	b := newFreshBundle(t)
	var docs []any
	add := func(handler, key, status string, from, to int) {
		for i := from; i <= to; i++ {
			id := fmt.Sprintf("%s:%s-%d", handler, key, i)
			docs = append(docs, kv("_id", id, "handler", handler, "key", key, "sequence", i, "status", status, "finished_at", b.clock.Now()))
		}
	}
	add("few", "long", "completed", 1, 3000)
	add("few", "long", "dead", 3001, 3004)
	add("many", "long", "dead", 1, 3000)
	add("many", "short", "dead", 1, 2)
	_, err := b.deliveries.InsertMany(t.Context(), docs)
	require.NoError(t, err)
	s, sent := b.monitoredStore(t)
	for _, c := range []struct{ selected, want []string }{
		{[]string{"few:long-3003", "few:long-3001"}, []string{"few:long-3002"}},
		{[]string{"many:short-2"}, []string{"many:short-1"}},
		{[]string{"few:long-3000", "few:unknown"}, nil},
	} {
		earlier, err := admin.ForOutbox(s).EarlierDeadLetters(t.Context(), c.selected)
		require.NoError(t, err)
		var ids []string
		for _, d := range earlier {
			ids = append(ids, d.ID)
		}
		require.Equal(t, c.want, ids)
		keys, docs := b.examined(t, sent)
		require.Less(t, keys+docs, int64(30), c.selected)
	}
}
