package flow_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/flow"
	"github.com/execstore/mongostore/internal/storage/runner"
	"github.com/execstore/mongostore/mongostoretest"
)

// Cancel relies on the store of a queue to count every attempt of an event.

// bareExecution stands for a run in tests that call a queue's store without an engine.
type bareExecution struct{ mongostore.Header }

// Resume replaces a failed child's notification in this way. A long lease records the entry whose attempts it counts.
func TestAttemptCountsAfterAnotherCallerHasReplacedTheLeasedEvent(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		store, exe := f.engine(flow.Options{}).Store(), &bareExecution{mongostore.Header{ID: "r"}}
		emit := func(event string, acks ...mongostore.Entry) error {
			_, err := store.Commit(f.ctx(), exe, mongostore.Changes{Emits: []mongostore.Emit{{Event: event}}, Acks: acks})
			return err
		}
		require.NoError(t, emit("first"))
		hang, isHanging, _ := newGate(f)
		relay, err := store.NewRelay(mongostore.Handlers{
			Outbox: func(_ context.Context, event mongostore.OutboxEntry) error {
				if string(event.Event) != `"first"` {
					hang()
					return nil
				}
				event.Token = ""
				return emit("second", event)
			},
			Timer: func(context.Context, mongostore.Timer) error { return nil },
		}, mongostore.RelayConfig{LeaseFor: time.Hour, Workers: 1, StopTimeout: time.Millisecond})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(f.ctx())
		stopped := make(chan struct{})
		go func() { defer close(stopped); assert.NoError(t, relay.Run(ctx)) }()
		t.Cleanup(func() { stop(); <-stopped })
		f.awaitClosed(isHanging)

		later := f.engineOn(f.client, mongostore.Config{Clock: mongostoretest.NewClock(f.clock.Now().Add(2 * time.Hour))}, flow.Options{})
		leases, err := later.Store().Claim(f.ctx(), mongostore.ClaimOptions{})

		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Equal(t, 2, leases[0].Attempt)
	})
}

// The shutdown may begin after the activation has failed, so the error alone must decide whether the attempt counts.
func TestAttemptCountsDuringAShutdownIfItsErrorSaysSo(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		store := f.engine(flow.Options{}).Store()
		_, err := store.Commit(f.ctx(), &bareExecution{mongostore.Header{ID: "r"}}, mongostore.Changes{Emits: []mongostore.Emit{{Event: 1}}})
		require.NoError(t, err)
		ctx, stop := context.WithCancel(f.ctx())
		defer stop()
		relay, err := store.NewRelay(mongostore.Handlers{
			Outbox: func(ctx context.Context, _ mongostore.OutboxEntry) error {
				stop()
				<-ctx.Done()
				return runner.Counted(errors.New("failed"))
			},
			Timer: func(context.Context, mongostore.Timer) error { return nil },
		}, mongostore.RelayConfig{StopTimeout: time.Millisecond})
		require.NoError(t, err)
		require.NoError(t, relay.Run(ctx))

		f.clock.Advance(time.Hour)
		leases, err := store.Claim(f.ctx(), mongostore.ClaimOptions{})

		require.NoError(t, err)
		require.Len(t, leases, 1)
		require.Equal(t, 2, leases[0].Attempt)
	})
}

func TestAttemptCountsIfAnActivationFailsBeforeAnyShutdown(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		claim := func() mongostore.OutboxEntry {
			leases, err := e.Store().Claim(f.ctx(), mongostore.ClaimOptions{})
			require.NoError(t, err)
			require.Len(t, leases, 1)
			return leases[0].Outbox[0]
		}
		start(f, registerProcedure(e, "w", func(*flow.Context) error { return nil }), "r", 0)
		expired := claim()
		f.clock.Advance(time.Hour)
		claim()

		err := internalsOf(e).Activate(f.ctx(), expired)

		require.ErrorIs(t, err, mongostore.ErrLeaseLost)
		require.True(t, runner.IsCounted(err))
	})
}

func TestRunIsExecutedWhateverTheMarkOfItsEventHolds(t *testing.T) {
	onAnyServer(t, func(t *testing.T, f *fixture) {
		e := f.engine(flow.Options{})
		w := registerProcedure(e, "w", func(*flow.Context) error { return nil })
		marks := map[string]any{"true": true, "false": false, "null": nil}
		for id, mark := range marks {
			start(f, w, id, 0)
			update := bson.M{"$set": bson.M{"outbox.0.buried": mark}}
			_, err := f.client.Database(f.db).Collection("flow_executions").UpdateByID(f.ctx(), id, update)
			require.NoError(t, err)
		}

		other := f.engine(flow.Options{})
		registerProcedure(other, "w", func(*flow.Context) error { return nil })
		f.drain(other)

		for id := range marks {
			f.requireStatus(e, id, "DONE")
		}
	})
}
