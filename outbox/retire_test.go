package outbox_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

func TestRetireHandler(t *testing.T) { run(t, retireTests) }

func (b *bundle) retire(t testing.TB, handler string) int64 {
	t.Helper()
	b.store.SkipRetirementDelay()
	b.clock.Advance(2 * time.Minute)
	n, err := b.store.RetireHandler(t.Context(), handler)
	require.NoError(t, err)
	return n
}

var retireTests = tests{
	"DeletesTheRecordAndAllDeliveries": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.worker(t, "fax", noopHandler[placed])
		b.worker(t, "fax2", noopHandler[placed])
		b.append(t, msgs("e", "k", 4, "fax")...)
		b.complete(t, b.claimOne(t, "fax"))
		require.NoError(t, b.store.Bury(t.Context(), b.claimOne(t, "fax"), nil))
		b.append(t, msgs("many", "", 600, "fax")...)
		web := b.publisher(t)
		b.publish(t, web, outbox.PublishOptions{ID: "before", Key: "k"}, placed{})

		require.EqualValues(t, 605, b.retire(t, "fax"))
		b.publish(t, web, outbox.PublishOptions{ID: "later", Key: "k"}, placed{})
		require.Equal(t, []string{"fax2:before", "fax2:later"}, idsIn(t, b.deliveries))
		b.requireNoOrphans(t)
		require.Equal(t, "fax2:before", b.claimOne(t, "fax2").ID)
		require.Zero(t, b.retire(t, "fax"))
	},

	"WaitsForPublishersThatStillAddressTheHandler": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "waits 2 s")
		b.worker(t, "fax", noopHandler[placed])
		b.clock.Advance(2 * time.Minute)
		s, proxy := b.proxiedStoreNoRetries(t)
		removedAt := make(chan time.Time, 1)
		deletingAt := make(chan time.Time, 1)
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			switch {
			case m.Command == "update" && len(removedAt) == 0:
				removedAt <- time.Now()
			case m.Command == "find" && len(removedAt) > 0:
				deletingAt <- time.Now()
			}
			return mongotest.Pass
		})
		_, err := s.RetireHandler(t.Context(), "fax")
		require.NoError(t, err)
		require.GreaterOrEqual(t, mongotest.Receive(t, deletingAt).Sub(mongotest.Receive(t, removedAt)), 2*time.Second)
	},

	"IsRefusedWhileAWorkerHoldsALease": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.worker(t, "fax", noopHandler[placed])
		b.append(t, msg("e", "", "fax"))
		b.clock.Advance(2 * time.Minute)
		d := b.claimOne(t, "fax")
		_, err := b.store.RetireHandler(t.Context(), "fax")
		require.ErrorIs(t, err, mongostore.ErrConflict)
		require.Equal(t, []string{"fax"}, b.recordedHandlers(t))

		b.clock.Advance(time.Hour)
		require.EqualValues(t, 1, b.retire(t, "fax"))
		require.ErrorIs(t, b.store.Complete(t.Context(), d), mongostore.ErrLeaseLost)
	},

	"IsRefusedWhileAnIdleBusRunsTheHandler": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		bus := b.worker(t, "fax", noopHandler[placed])
		b.clock.Advance(time.Hour)
		bus.SetRecordInterval(50 * time.Millisecond)
		startBus(t, bus)
		for range 2 { // the first record may be that of the start
			b.clock.Advance(time.Hour)
			eventually(t, func() bool {
				_, _, err := admin.ForOutbox(b.store).PreviewRetirement(t.Context(), "fax")
				return errors.Is(err, mongostore.ErrConflict)
			}, "the bus records its handler")
		}
		_, err := b.store.RetireHandler(t.Context(), "fax")
		require.ErrorIs(t, err, mongostore.ErrConflict)
		require.Equal(t, []string{"fax"}, b.recordedHandlers(t))
	},

	"IsRefusedDuringALongDrain": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		bus := b.worker(t, "fax", noopHandler[placed])
		bus.SetRecordInterval(50 * time.Millisecond)
		began := b.clock.Now()
		subscribe(t, bus, "slow", func(ctx context.Context, _ outbox.Event[placed]) error {
			b.clock.Advance(3 * time.Minute)
			assert.Eventually(t, func() bool {
				_, _, err := admin.ForOutbox(b.store).PreviewRetirement(ctx, "fax")
				return errors.Is(err, mongostore.ErrConflict)
			}, mongotest.Timeout, 10*time.Millisecond)
			return nil
		}, outbox.SubscribeOptions{})
		b.append(t, outbox.Message{ID: "e", Type: placed{}.EventType(), Payload: placed{}, Handlers: []string{"slow"}})
		drain(t, bus)
		require.NotEqual(t, began, b.clock.Now(), "the slow handler was not called")
	},

	"RejectsInvalidArguments": func(t *testing.T, b *bundle) {
		for _, handler := range []string{"", "fax:e"} {
			_, err := b.store.RetireHandler(t.Context(), handler)
			require.Equal(t, "handler", invalidField(err))
		}
		ctx, _ := b.begin(t)
		_, err := b.store.RetireHandler(ctx, "fax")
		require.Equal(t, "ctx", invalidField(err))
	},

	// The steps are those of docs/outbox/handlers.md#renaming-a-handler.
	"RenameNeitherLosesNorRepeatsAnEvent": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		var got recorder
		var want []string
		web := b.program(t)
		send := func(id string) { b.publish(t, web, outbox.PublishOptions{ID: id, Key: "k"}, placed{Order: id}) }
		publish := func() {
			want = append(want, fmt.Sprint(len(want)))
			send(want[len(want)-1])
		}
		switchAt := b.clock.Now().Add(time.Hour)
		handleIf := func(isNew bool) func(context.Context, outbox.Event[placed]) error {
			return func(ctx context.Context, e outbox.Event[placed]) error {
				if e.PublishedAt.Before(switchAt) == isNew {
					return nil
				}
				return got.handle(ctx, e)
			}
		}
		original := b.worker(t, "mailer", got.handle)
		publish()
		drain(t, original)
		publish() // waits during the deploy

		both := b.program(t)
		subscribe(t, both, "mailer", handleIf(false), outbox.SubscribeOptions{})
		subscribe(t, both, "receipts", handleIf(true), outbox.SubscribeOptions{})
		drain(t, both)
		publish() // the publisher does not know the new name yet
		b.clock.Advance(time.Second)
		publish()
		drain(t, original)
		drain(t, both)

		b.clock.Advance(time.Hour - time.Second - time.Millisecond)
		publish()
		b.clock.Advance(time.Millisecond)
		publish()
		send("0") // a retried request, which adds the new name to the event
		drain(t, both)

		renamed := b.worker(t, "receipts", handleIf(true))
		publish()
		b.retire(t, "mailer")
		b.clock.Advance(time.Second)
		publish()
		drain(t, renamed)
		require.ElementsMatch(t, want, got.list())
		require.Zero(t, b.stats(t).Pending+b.stats(t).Waiting)
	},
}
