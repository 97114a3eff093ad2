package store_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

var claimMajorityTests = tests{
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
