package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// insertInTxn writes one application document through the client whose transaction ctx carries.
func (b *bundle) insertInTxn(ctx context.Context, id string) error {
	return insert(ctx, mongo.SessionFromContext(ctx).Client().Database(b.db.Name()).Collection(b.business().Name()), id)
}

func TestTurns(t *testing.T) {
	mongotest.SkipIfShort(t, "sends many commands")
	run(t, turnsTests)
}

// requireFewCommandsPerPublish has eight publishers use one key, on a server whose commits are slow. Each transaction first calls before.
func (b *bundle) requireFewCommandsPerPublish(t *testing.T, limit int, before func(ctx context.Context, id string) error) {
	t.Helper()
	const publishers = 8
	const each = 10
	require.NoError(t, insert(t.Context(), b.business(), "creates the collection"))
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	proxy.OnRequest(mongotest.Always(mongotest.Delay(30*time.Millisecond), "commitTransaction"))
	s, sent := b.monitoredStore(t, b.through(t, proxy))
	bus := newBusOn(t, s, outbox.BusConfig{})
	subscribe(t, bus, "h", nil, outbox.SubscribeOptions{})
	began := time.Now()

	mongotest.Concurrently(publishers, func(p int) {
		for i := range each {
			assert.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
				err := before(ctx, fmt.Sprint(p, "-", i))
				if err != nil {
					return err
				}
				return bus.Publish(ctx, outbox.PublishOptions{Key: "k"}, placed{})
			}))
		}
	})

	t.Logf("%d commands for %d events in %v: %v", len(sent.Names()), publishers*each, time.Since(began), countByKind(sent))
	require.Len(t, allDocs(t, b.deliveries), publishers*each)
	require.LessOrEqual(t, len(sent.Names()), limit*publishers*each)
	require.Zero(t, s.KeysInUse())
}

var turnsTests = tests{
	"PublishingFirstNeedsOneTry": func(t *testing.T, b *bundle) {
		b.requireFewCommandsPerPublish(t, 9, func(context.Context, string) error { return nil })
	},
	"PublishingAfterAWriteNeedsTwoTries": func(t *testing.T, b *bundle) {
		b.requireFewCommandsPerPublish(t, 15, b.insertInTxn)
	},
	"KeysInOppositeOrdersDoNotDeadlock": func(t *testing.T, b *bundle) {
		const each = 5
		orders := [][]string{{"a", "b"}, {"b", "a"}, {"a", "b"}, {"b", "a"}}
		mongotest.Concurrently(len(orders), func(p int) {
			for i := range each {
				assert.NoError(t, b.store.Transaction(t.Context(), func(ctx context.Context) error {
					err := b.store.Append(ctx, msg(fmt.Sprint("first", p, i), orders[p][0]))
					if err != nil {
						return err
					}
					return b.store.Append(ctx, msg(fmt.Sprint("second", p, i), orders[p][1]))
				}))
			}
		})
		require.Len(t, allDocs(t, b.deliveries), 2*each*len(orders))
		require.Zero(t, b.store.KeysInUse())
	},
	"SlowTransactionDoesNotHideTheConflict": func(t *testing.T, b *bundle) {
		s, log := b.loggingStore(t, b.client)
		var tries atomic.Int64
		require.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
			err := s.Append(ctx, msg("slow", "k"))
			if err != nil {
				return err
			}
			require.NoError(t, appendInTxn(t.Context(), s, msg("unrelated", "other")))
			gaveUp := errors.New("gave up")
			require.ErrorIs(t, s.Transaction(t.Context(), func(ctx context.Context) error {
				if tries.Add(1) == 2 {
					return gaveUp
				}
				return s.Append(ctx, msg("waits", "k"))
			}), gaveUp)
			return nil
		}))
		require.Contains(t, log.String(), "keeps conflicting")
		require.Zero(t, s.KeysInUse())
	},
	"KeyIsFreeAfterEveryEnd": func(t *testing.T, b *bundle) {
		other := b.newStore(t, b.client)
		require.Panics(t, func() {
			_ = other.Transaction(t.Context(), func(ctx context.Context) error {
				require.NoError(t, b.store.Append(ctx, msg("panics", "k")))
				require.Equal(t, 1, b.store.KeysInUse(), "another store's transaction takes turns too")
				panic("test")
			})
		})
		require.Zero(t, b.store.KeysInUse())
		b.whileLocked(t, func() { require.Zero(t, b.store.KeysInUse(), "nothing reports the end of the driver's transaction") })
	},
}
