package otelmongostore_test

import (
	"context"
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
	"go.opentelemetry.io/otel/attribute"

	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/mongostoretest"
)

func TestSpansHaveTheIdempotencyKey(t *testing.T) {
	t.Parallel()
	f, clock := newFixture(t), new(mongostoretest.Clock)
	e := f.newEngine(t, clock)
	seen := map[string]string{} // by the name of the span
	record := func(ctx context.Context, span string) error {
		seen[span] = flow.IdempotencyKey(ctx)
		return nil
	}
	book := flow.RegisterAction(e, "book", func(ctx context.Context, in string) (int, error) { return 0, record(ctx, "action "+in) },
		func(ctx context.Context, in string, _ int) error { return record(ctx, "undo "+in) })
	f.startInSpan(t, flow.Register(e, "trip", func(c *flow.Context, _ int) (int, error) {
		_ = flow.Do(c, "quote", func(ctx context.Context) error { return record(ctx, "step quote") })
		_, _ = book.Do(c, "fee", "fee")
		flow.Keep(c)
		_, _ = book.Do(c, "car", "car")
		return 0, errors.New("sold out")
	}), "r")
	drainAfter(t, clock, 0, e)

	keyOf := func(name string) (string, bool) {
		spans := f.spansNamed(name)
		require.Len(t, spans, 1, name)
		set := attribute.NewSet(spans[0].Attributes...)
		value, ok := set.Value("mongostore.flow.idempotency_key")
		return value.AsString(), ok
	}
	for _, name := range []string{"step quote", "action fee", "action car", "undo car"} {
		key, _ := keyOf(name)
		require.Len(t, key, 32, name)
		require.Equal(t, seen[name], key, name)
	}
	_, hasKey := keyOf("keep fee")
	require.False(t, hasKey)
}
