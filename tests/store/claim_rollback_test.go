package store_test

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var claimRollbackTests = tests{
	// A standalone can lose an event of harel that a claim has read. harel gives its next event the same sequence number.
	"UndoneEventOfHarelIsNotDelivered": func(t *testing.T, b *bundle) {
		withEvent := func(event string) bson.D { return d("outbox", bson.A{d("seq", 7, "target_id", nil, "event", event)}) }
		b.insert(t, harelDocument("o", `{"id":"o","status":"RUNNING"}`, d()))
		b.set(t, "o", withEvent(`"undone"`))
		b.adopt(t)
		p := b.withProxy(t)
		replace := sync.OnceFunc(func() {
			_, err := b.executions.UpdateByID(context.Background(), "o", d("$set", withEvent(`"stored"`)))
			assertNoError(t, err)
		})
		p.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" {
				replace()
			}
			return mongotest.Pass
		})
		leases, err := p.store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Equal(t, `"stored"`, string(leases[0].Outbox[0].Event))
	},

	// A failover can undo an event and give its sequence number to another, so the claim's filter could not tell them apart.
	"QueryReadsFromAMajority": func(t *testing.T, b *bundle) {
		p := b.withProxy(t)
		poll := mongotest.Pass
		if b.server.IsSharded() {
			poll = mongotest.Reject(2) // makes the claim fall back to a plain find
		}
		levels := make(chan string, 100)
		first := mongotest.Once(poll, "find")
		p.proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "find" {
				levels <- m.Request.Lookup("readConcern", "level").StringValue()
			}
			return first(m)
		})
		_, err := p.store.Claim(t.Context(), mongostore.ClaimOptions{})
		require.NoError(t, err)
		require.NotEmpty(t, levels)
		for len(levels) > 0 {
			require.Equal(t, "majority", <-levels)
		}
	},
}
