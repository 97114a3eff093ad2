package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/internal/testenv/storetest"
	"github.com/execstore/mongostore/outbox"
)

// lockKey leaves a transaction open that has published to key, as a killed process does.
func (b *bundle) lockKey(t *testing.T, key string) (unlock func()) {
	t.Helper()
	for try := 1; ; try++ {
		ctx, session := b.begin(t)
		err := b.store.Append(ctx, msg("abandoned", key))
		// A router's first transaction on a new collection can fail because its routing table is stale.
		if try == 10 || !b.server.IsSharded() || !isTransientTxnError(err) {
			require.NoError(t, err)
			return func() { require.NoError(t, session.AbortTransaction(t.Context())) }
		}
		_ = session.AbortTransaction(t.Context())
	}
}

func isTransientTxnError(err error) bool {
	var labeled mongo.LabeledError
	return errors.As(err, &labeled) && labeled.HasErrorLabel("TransientTransactionError")
}

// storeWithSlowConflicts returns a store for which each write conflict takes a second of the bundle's clock.
func (b *bundle) storeWithSlowConflicts(t *testing.T, log *mongotest.LogBuffer) *outbox.Store {
	t.Helper()
	proxy := mongotest.NewProxy(t, b.server.Addr(t))
	proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
		if code, _ := m.Reply.Lookup("code").AsInt64OK(); code == mongox.CodeWriteConflict {
			b.clock.Advance(time.Second)
		}
		return mongotest.Pass
	})
	cfg := outbox.Config{Database: b.db.Name(), Clock: b.clock, Logger: slog.New(slog.NewTextHandler(log, nil))}
	s, err := outbox.New(b.server.Client(t, b.through(t, proxy)), cfg)
	require.NoError(t, err)
	return s
}

func TestLockedKeyFreesTheWorkerOfARelay(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "needs a new database")
	b := newFreshBundle(t)
	ctx, cancel := context.WithTimeout(t.Context(), mongotest.Timeout)
	defer cancel()
	executions := storetest.New(t, b.client, mongostore.Config{Database: b.db.Name(), Clock: b.clock, RelayKinds: mongostore.KindOutbox})
	for _, id := range []string{"locked", "other"} {
		execution := &struct{ mongostore.Header }{mongostore.Header{ID: id, Status: "RUNNING"}}
		_, err := executions.Commit(ctx, execution, mongostore.Changes{Emits: []mongostore.Emit{{Event: placed{}}}})
		require.NoError(t, err)
	}
	bus := newBusOn(t, b.storeWithSlowConflicts(t, new(mongotest.LogBuffer)), outbox.BusConfig{})
	subscribe(t, bus, "h", nil, outbox.SubscribeOptions{})
	var seen recorder
	cfg := mongostore.RelayConfig{Workers: 1, MaxAttempts: 1, Observe: seen.observe}
	relay, err := executions.NewRelay(mongostore.Handlers{Outbox: bus.Forward(constantType("placed"))}, cfg)
	require.NoError(t, err)
	unlock, began := b.lockKey(t, "locked"), b.clock.Now()

	delivered, err := relay.Drain(ctx)
	require.NoError(t, err)
	require.Equal(t, 1, delivered)
	require.Less(t, b.clock.Now().Sub(began), 5*time.Second)
	stuck, err := executions.Stuck(ctx, mongostore.StuckOptions{})
	require.NoError(t, err)
	require.Contains(t, fmt.Sprint(stuck), `key "locked"`, "operators see the wait and its cause")

	unlock()
	b.clock.Advance(time.Minute)
	delivered, err = relay.Drain(ctx)
	require.NoError(t, err)
	require.Equal(t, 1, delivered)
	require.Equal(t, 1, seen.eventsOf("delivered")[1].Attempt)
}

func TestLockedKeyFreesTheWorkerOfABus(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	s := b.storeWithSlowConflicts(t, new(mongotest.LogBuffer))
	bus := newBusOn(t, s, outbox.BusConfig{})
	subscribe(t, bus, "h", func(ctx context.Context, e outbox.Event[placed]) error {
		return s.Append(ctx, msg("after-"+e.ID, e.Payload.Order, "next"))
	}, outbox.SubscribeOptions{Transactional: true, Concurrency: 1, MaxAttempts: 1})
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{}, placed{Order: "locked"}, placed{Order: "other"})
	unlock, began := b.lockKey(t, "locked"), b.clock.Now()

	require.Equal(t, 1, drain(t, bus))
	require.Less(t, b.clock.Now().Sub(began), 5*time.Second)

	unlock()
	b.clock.Advance(time.Minute)
	require.Equal(t, 1, drain(t, bus))
}

func TestLockedKeyKeepsTheCountsOfEarlierAttempts(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	s := b.storeWithSlowConflicts(t, new(mongotest.LogBuffer))
	bus := newBusOn(t, s, outbox.BusConfig{})
	subscribe(t, bus, "h", func(ctx context.Context, _ outbox.Event[placed]) error {
		return s.Append(ctx, msg("next", "locked"))
	}, outbox.SubscribeOptions{Transactional: true, MaxAttempts: 2})
	b.publish(t, b.publisher(t, "h"), outbox.PublishOptions{ID: "e-1"}, placed{})
	edit(t, b.deliveries, "h:e-1", kv("$set", kv("attempts", 1, "runs", 1, "deaths", 1))) // as after a crash
	defer b.lockKey(t, "locked")()

	require.Zero(t, drain(t, bus))

	require.Equal(t, "pending", b.status(t, "h:e-1"))
	require.EqualValues(t, 1, b.doc(t, "h:e-1").Lookup("runs").AsInt64())
	require.EqualValues(t, 1, b.doc(t, "h:e-1").Lookup("deaths").AsInt64())
}

func TestLockedKeyIsLoggedWhileAPublisherWaits(t *testing.T) {
	t.Parallel()
	b := newBundle(t)
	var log mongotest.LogBuffer
	s, unlock, tries := b.storeWithSlowConflicts(t, &log), b.lockKey(t, "order-7"), 0

	require.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
		if tries++; tries == 7 {
			unlock()
		}
		return s.Append(ctx, msg("e-1", "order-7"))
	}))

	require.Regexp(t, "WARN.*abandoned.*order-7", log.String())
	require.Equal(t, 1, strings.Count(log.String(), "abandoned"))
}

func TestHotKeyOnADistantServerNeedsFewTries(t *testing.T) {
	t.Parallel()
	mongotest.SkipIfShort(t, "sends many commands")
	const publishers = 120
	b := newBundle(t)
	s, proxy := b.storeBehindProxy(t)
	proxy.OnRequest(mongotest.Always(mongotest.Delay(40 * time.Millisecond)))
	var tries atomic.Int64
	mongotest.Concurrently(publishers, func(i int) {
		assert.NoError(t, s.Transaction(t.Context(), func(ctx context.Context) error {
			tries.Add(1)
			return s.Append(ctx, msg(fmt.Sprint(i), "hot"))
		}))
	})
	t.Logf("%d tries", tries.Load())
	require.LessOrEqual(t, tries.Load(), int64(15*publishers))
}
