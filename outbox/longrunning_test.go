package outbox_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

func TestLongRunning(t *testing.T) { run(t, longRunningTests) }

var longRunningTests = tests{
	"NeedsTheLease": func(t *testing.T, b *bundle) {
		b.append(t, msg("e", "k"))
		d := b.claimOne(t)
		require.NoError(t, outbox.MarkLongRunning(b.store, t.Context(), d, b.clock.Now()))
		require.Equal(t, d.Token, b.doc(t, d.ID).Lookup("running_token").StringValue())
		b.complete(t, d)
		require.ErrorIs(t, outbox.MarkLongRunning(b.store, t.Context(), d, b.clock.Now()), mongostore.ErrLeaseLost)
		require.Zero(t, b.doc(t, d.ID).Lookup("stuck_at").Type)
	},
}
