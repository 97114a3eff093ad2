package store_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	driverevent "go.mongodb.org/mongo-driver/v2/event"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseContention checks that claimers that compete for the head of the queue spread out.
func exerciseContention(t *testing.T, h *harness) {
	run(t, h.withIndexes, contentionTests)
}

// contender is a store that loses executions to a rival between the read and the write of a claim.
type contender struct {
	*mongostore.Store
	lose    atomic.Int64 // number of executions that the rival claims after the next read
	skipped atomic.Int64 // number of reads with a skip
}

func (b *bundle) contender(t *testing.T) *contender {
	t.Helper()
	c := &contender{}
	c.Store = b.monitored(t, &driverevent.CommandMonitor{
		Started: func(_ context.Context, e *driverevent.CommandStartedEvent) {
			if skip, _ := e.Command.Lookup("skip").AsInt64OK(); skip > 0 {
				c.skipped.Add(1)
			}
		},
		Succeeded: func(_ context.Context, e *driverevent.CommandSucceededEvent) {
			if e.Reply.Lookup("cursor", "firstBatch", "0", "due_at").IsZero() {
				return
			}
			if n := int(c.lose.Swap(0)); n > 0 {
				leases, err := b.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: n})
				assert.NoError(t, err)
				assert.Len(t, leases, n)
			}
		},
	})
	return c
}

// claimAndRelease claims a page of two executions and returns their IDs.
func (c *contender) claimAndRelease(t *testing.T) []string {
	t.Helper()
	leases, err := c.Claim(t.Context(), mongostore.ClaimOptions{Limit: 2})
	assertNoError(t, err)
	for _, l := range leases {
		assertNoError(t, c.Release(t.Context(), l))
	}
	return leasedIDs(leases)
}

var contentionTests = tests{
	"ClaimerSkipsAheadAfterLostPageThenReturnsToHead": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		ids := b.idsOnOneShard(t, 72)
		for _, id := range ids { // all due at the same time, so that the claimer cannot reach the end of the queue
			b.create(t, id, emitN(1))
		}
		c := b.contender(t)
		require.Equal(t, ids[:2], c.claimAndRelease(t))
		require.Zero(t, c.skipped.Load(), "without a rival the claimer reads the head of the queue")

		c.lose.Store(2)
		got := c.claimAndRelease(t)
		require.Positive(t, c.skipped.Load())
		require.Len(t, mongotest.Except(got, ids[:4]), 2, "neither the lost page nor the new head: %v", got)
		b.clock.Advance(6 * time.Second)
		require.Equal(t, ids[2:4], c.claimAndRelease(t))
	},

	"ClaimerSkipsAheadAfterPartlyLostPage": func(t *testing.T, b *bundle) {
		b.enqueue(t, emitN(1), numberedIDs("o-", 4)...)
		c := b.contender(t)
		c.lose.Store(1)
		require.NotEmpty(t, c.claimAndRelease(t))
		require.NotEmpty(t, c.claimAndRelease(t))
		require.Positive(t, c.skipped.Load())
	},

	"ClaimerFindsWorkAfterSkippingPastShortQueue": func(t *testing.T, b *bundle) {
		b.enqueue(t, emitN(1), "lost-1", "lost-2", "left")
		c := b.contender(t)
		c.lose.Store(2)
		require.Equal(t, []string{"left"}, c.claimAndRelease(t))
		require.Positive(t, c.skipped.Load())
	},

	"RelaySkipsAheadAfterLostPageAndDrainsQueue": func(t *testing.T, b *bundle) {
		ids := numberedIDs("o-", 20)
		b.enqueue(t, emitN(1), ids...)
		c := b.contender(t)
		c.lose.Store(2)
		var calls callLog
		drain(t, newRelay(t, c.Store, mongostore.RelayConfig{Workers: 2, Batch: 2}, calls.accept))
		require.ElementsMatch(t, ids[2:], calls.owners())
		require.Positive(t, c.skipped.Load())
	},
}
