package store_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/wait"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseShedding checks that a server which rejects commands under overload only delays work.
func exerciseShedding(t *testing.T, h *harness) { run(t, h.withIndexes, sheddingTests) }

var sheddingTests = tests{
	"CommitIsRetried": func(t *testing.T, b *bundle) {
		p, o := b.withProxyOptions(t, options.Client()), b.create(t, "o")
		p.proxy.OnRequest(mongotest.ShedNext(2, "update", "find"))
		_, err := p.store.Commit(t.Context(), o, emitN(1))
		require.NoError(t, err)
		require.Len(t, b.inspect(t, "o").Outbox, 1)
	},

	"AckIsRetried": func(t *testing.T, b *bundle) { requireResultSurvivesShedding(t, b, nil) },
	"DeadLetterIsRetried": func(t *testing.T, b *bundle) {
		requireResultSurvivesShedding(t, b, mongostore.Permanent(errors.New("no")))
	},

	"RenewalIsRetried": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "waits for a renewal")
		p := b.withProxyOptions(t, options.Client())
		b.create(t, "o", emitN(1))
		var calls callLog
		drain(t, newRelay(t, p.store, mongostore.RelayConfig{}, func(ctx context.Context, e mongostore.Entry) error {
			if calls.add(e); len(calls.all()) == 1 {
				p.proxy.OnRequest(mongotest.ShedNext(2, "update"))
				wait.For(ctx, 21*time.Second) // without a renewal, the handler is cancelled after 20.5 s
			}
			return ctx.Err()
		}))
		require.Len(t, calls.all(), 1)
	},
}

func requireResultSurvivesShedding(t *testing.T, b *bundle, result error) {
	p := b.withProxyOptions(t, options.Client())
	b.create(t, "o", emitN(1))
	drain(t, newRelay(t, p.store, mongostore.RelayConfig{}, func(context.Context, mongostore.Entry) error {
		p.proxy.OnRequest(mongotest.ShedNext(2, "update"))
		return result
	}))
	require.Empty(t, b.inspect(t, "o").Outbox)
}
