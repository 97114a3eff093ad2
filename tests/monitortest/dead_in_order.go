package monitortest

import (
	"errors"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// BuryFourInOrder dead-letters the events 1 to 4 of the execution "o", and the deliveries "mailer:1" to "mailer:4" of one key. The first
// and the last have the cause "timeout", and the others "refused".
func (s *Shop) BuryFourInOrder(t testing.TB) {
	t.Helper()
	var changes mongostore.Changes
	for i := range 4 {
		id := strconv.Itoa(i + 1)
		changes.Emits = append(changes.Emits, mongostore.Emit{TargetID: id, Event: id})
		s.Publish(t, outbox.Message{ID: id, Type: "paid", Key: "k", Payload: id, Handlers: []string{"mailer"}})
	}
	s.Commit(t, &Order{Header: mongostore.Header{ID: "o"}}, changes)
	stored, err := s.Store.Inspect(t.Context(), "o")
	require.NoError(t, err)
	for i, cause := range []string{"timeout", "refused", "refused", "timeout"} {
		require.NoError(t, s.Store.Bury(t.Context(), stored.Outbox[i], errors.New(cause)))
		require.NoError(t, s.Outbox.Bury(t.Context(), &outbox.Delivery{ID: "mailer:" + strconv.Itoa(i+1)}, errors.New(cause)))
		s.Clock.Advance(time.Second)
	}
}

// PendingInOrder returns the numbers of the pending events of BuryFourInOrder's execution, in delivery order.
func (s *Shop) PendingInOrder(t testing.TB) (numbers []string) {
	t.Helper()
	stored, err := s.Store.Inspect(t.Context(), "o")
	require.NoError(t, err)
	for _, e := range stored.Outbox {
		numbers = append(numbers, e.TargetID)
	}
	return numbers
}

// DeliverInOrder completes the deliveries of BuryFourInOrder that can be claimed, and returns their numbers.
func (s *Shop) DeliverInOrder(t testing.TB) (numbers []string) {
	t.Helper()
	for {
		ds, err := s.Outbox.Claim(t.Context(), outbox.ClaimOptions{Handlers: []string{"mailer"}})
		require.NoError(t, err)
		if len(ds) == 0 {
			return numbers
		}
		require.NoError(t, s.Outbox.Complete(t.Context(), ds[0]))
		numbers = append(numbers, ds[0].Message.ID)
	}
}
