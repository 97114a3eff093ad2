package faults_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// This file lists the calls whose privileges docs/privileges.md#privileges documents.

func executionMethods() []methodCase {
	ch := mongostore.Changes{
		Emits: []mongostore.Emit{{Event: 1}}, Spawns: []mongostore.Spawn{{ChildID: "c"}}, Timers: []mongostore.TimerOp{{Path: "A", FireAt: time.Unix(5, 0)}},
		Processed: "ev", Trace: bson.D{{Key: "n", Value: 1}},
	}
	committed := func(ctx context.Context, t *testing.T, s stores) any {
		x := &counter{Header: mongostore.Header{ID: "x", Status: "DONE"}}
		_, err := s.executions.Commit(ctx, x, ch)
		require.NoError(t, err)
		return x
	}
	nothing := func(context.Context, *testing.T, stores) any { return nil }
	leased := func(ctx context.Context, t *testing.T, s stores) any {
		committed(ctx, t, s)
		leases, err := s.executions.Claim(ctx, mongostore.ClaimOptions{})
		require.NoError(t, err)
		return leases[0]
	}
	buried := func(ctx context.Context, t *testing.T, s stores) any {
		l := leased(ctx, t, s).(*mongostore.Lease)
		require.NoError(t, s.executions.Bury(ctx, l.Outbox[0], nil))
		return l
	}
	handlers := mongostore.Handlers{
		Outbox: func(context.Context, mongostore.OutboxEntry) error { return nil }, Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
		Timer: func(context.Context, mongostore.Timer) error { return nil },
	}
	fresh := func() *counter { return &counter{Header: mongostore.Header{ID: "y"}} }
	return []methodCase{
		{name: "Load", prepare: committed, call: func(ctx context.Context, s stores, _ any) error { return s.executions.Load(ctx, "x", &counter{}) }},
		{name: "LoadForEvent", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.LoadForEvent(ctx, "x", "new", &counter{})
			return err
		}},
		{name: "IsProcessed", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.IsProcessed(ctx, "x", "ev")
			return err
		}},
		{name: "a first Commit", prepare: nothing, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Commit(ctx, fresh(), mongostore.Changes{})
			return err
		}},
		{name: "a later Commit", prepare: committed, call: func(ctx context.Context, s stores, x any) error {
			_, err := s.executions.Commit(ctx, x.(*counter), mongostore.Changes{})
			return err
		}},
		{name: "a Commit with emits or spawns", prepare: committed, call: func(ctx context.Context, s stores, x any) error {
			_, err := s.executions.Commit(ctx, x.(*counter), mongostore.Changes{Emits: ch.Emits})
			return err
		}},
		{name: "CreateChild", prepare: nothing, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.CreateChild(ctx, mongostore.SpawnEntry{ParentID: "x", ChildID: "c"}, &counter{}, mongostore.Changes{})
			return err
		}},
		{name: "LoadForEvent of a handled event", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.LoadForEvent(ctx, "x", "ev", &counter{})
			return err
		}},
		{name: "Update", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Update(ctx, "x", &counter{}, mongostore.UpdateOptions{}, func(*mongostore.Changes) error { return nil })
			return err
		}},
		{name: "Delete", prepare: committed, call: func(ctx context.Context, s stores, _ any) error { return s.executions.Delete(ctx, "x", 1) }},
		{name: "AppendTrace", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			return s.executions.AppendTrace(ctx, "x", bson.D{{Key: "n", Value: 2}})
		}},
		{name: "ReadTrace", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			return s.executions.ReadTrace(ctx, "x", &[]bson.Raw{})
		}},
		{name: "Inspect", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Inspect(ctx, "x")
			return err
		}},
		{name: "List", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.List(ctx, mongostore.ListOptions{})
			return err
		}},
		{name: "Stats", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Stats(ctx)
			return err
		}},
		{name: "PendingOutbox", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.PendingOutbox(ctx, 0)
			return err
		}},
		{name: "PendingSpawns", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.PendingSpawns(ctx, 0)
			return err
		}},
		{name: "AckOutbox", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			return s.executions.AckOutbox(ctx, mongostore.OutboxEntry{ExecutionID: "x", Seq: 1})
		}},
		{name: "AckSpawn", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			return s.executions.AckSpawn(ctx, mongostore.SpawnEntry{ParentID: "x", Seq: 1})
		}},
		{name: "DueTimers", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.DueTimers(ctx, time.Now(), 0)
			return err
		}},
		{name: "DeleteTimer", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			return s.executions.DeleteTimer(ctx, mongostore.Timer{ExecutionID: "x", Path: "A", FireAt: time.Unix(5, 0)})
		}},
		{name: "Claim", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Claim(ctx, mongostore.ClaimOptions{})
			return err
		}},
		{name: "Extend", prepare: leased, call: func(ctx context.Context, s stores, l any) error {
			return s.executions.Extend(ctx, l.(*mongostore.Lease), time.Hour)
		}},
		{name: "Complete", prepare: leased, call: func(ctx context.Context, s stores, l any) error {
			return s.executions.Complete(ctx, l.(*mongostore.Lease))
		}},
		{name: "Release", prepare: leased, call: func(ctx context.Context, s stores, l any) error {
			return s.executions.Release(ctx, l.(*mongostore.Lease))
		}},
		{name: "Retry", prepare: leased, call: func(ctx context.Context, s stores, l any) error {
			return s.executions.Retry(ctx, l.(*mongostore.Lease), 0, nil)
		}},
		{name: "Bury", prepare: leased, call: func(ctx context.Context, s stores, l any) error {
			return s.executions.Bury(ctx, l.(*mongostore.Lease).Outbox[0], nil)
		}},
		{name: "DeadLetters", prepare: buried, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.DeadLetters(ctx, mongostore.DeadLetterOptions{})
			return err
		}},
		{name: "Stuck", prepare: leased, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Stuck(ctx, mongostore.StuckOptions{})
			return err
		}},
		{name: "Requeue", prepare: buried, call: func(ctx context.Context, s stores, l any) error {
			_, err := s.executions.Requeue(ctx, l.(*mongostore.Lease).Outbox[0])
			return err
		}},
		{name: "Discard", prepare: buried, call: func(ctx context.Context, s stores, l any) error {
			_, err := s.executions.Discard(ctx, l.(*mongostore.Lease).Outbox[0])
			return err
		}},
		{name: "Pause", prepare: committed, call: scheduleChange((*mongostore.Store).Pause)},
		{name: "Resume", prepare: func(ctx context.Context, t *testing.T, s stores) any {
			require.NoError(t, scheduleChange((*mongostore.Store).Pause)(ctx, s, committed(ctx, t, s)))
			return nil
		}, call: scheduleChange((*mongostore.Store).Resume)},
		{name: "RetryNow", prepare: func(ctx context.Context, t *testing.T, s stores) any {
			require.NoError(t, s.executions.Retry(ctx, leased(ctx, t, s).(*mongostore.Lease), time.Hour, nil))
			return nil
		}, call: scheduleChange((*mongostore.Store).RetryNow)},
		{name: "Interrupt", prepare: leased, call: scheduleChange((*mongostore.Store).Interrupt)},
		{name: "AfterRestore", prepare: committed, call: func(ctx context.Context, s stores, _ any) error { return s.executions.AfterRestore(ctx) }},
		{name: "Adopt", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Adopt(ctx)
			return err
		}},
		{name: "Purge", prepare: func(ctx context.Context, t *testing.T, s stores) any {
			_, err := s.executions.Commit(ctx, &counter{Header: mongostore.Header{ID: "x", Status: "DONE"}}, mongostore.Changes{})
			require.NoError(t, err)
			return nil
		}, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.executions.Purge(ctx, mongostore.PurgeOptions{FinishedBefore: time.Now().Add(time.Hour)})
			return err
		}},
		{name: "Relay.Drain", prepare: committed, call: func(ctx context.Context, s stores, _ any) error {
			r, err := s.executions.NewRelay(handlers, mongostore.RelayConfig{})
			if err != nil {
				return err
			}
			_, err = r.Drain(ctx)
			return err
		}},
	}
}

func scheduleChange(change func(*mongostore.Store, context.Context, string) (bool, error)) func(context.Context, stores, any) error {
	return func(ctx context.Context, s stores, _ any) error {
		_, err := change(s.executions, ctx, "x")
		return err
	}
}

func outboxMethods() []methodCase {
	msg := outbox.Message{ID: "e", Type: "t", Key: "k", Payload: 1, Handlers: []string{"h"}}
	appends := func(ctx context.Context, s stores, all ...outbox.Message) error {
		return s.events.Transaction(ctx, func(ctx context.Context) error { return s.events.Append(ctx, all...) })
	}
	nothing := func(context.Context, *testing.T, stores) any { return nil }
	appended := func(ctx context.Context, t *testing.T, s stores) any {
		require.NoError(t, appends(ctx, s, msg))
		return nil
	}
	leased := func(ctx context.Context, t *testing.T, s stores) any {
		appended(ctx, t, s)
		ds, err := s.events.Claim(ctx, outbox.ClaimOptions{Handlers: msg.Handlers})
		require.NoError(t, err)
		require.Len(t, ds, 1)
		return ds[0]
	}
	ended := func(end func(context.Context, *outbox.Store, *outbox.Delivery) error) func(context.Context, *testing.T, stores) any {
		return func(ctx context.Context, t *testing.T, s stores) any {
			d := leased(ctx, t, s).(*outbox.Delivery)
			require.NoError(t, end(ctx, s.events, d))
			return d
		}
	}
	// A purge deletes one of these events, and keeps the other for its second handler.
	completedExceptOne := func(ctx context.Context, t *testing.T, s stores) any {
		require.NoError(t, appends(ctx, s, msg, outbox.Message{ID: "kept", Type: "t", Payload: 1, Handlers: []string{"h", "other"}}))
		ds, err := s.events.Claim(ctx, outbox.ClaimOptions{Handlers: msg.Handlers, Limit: 2})
		require.NoError(t, err)
		require.Len(t, ds, 2)
		for _, d := range ds {
			require.NoError(t, s.events.Complete(ctx, d))
		}
		return nil
	}
	return []methodCase{
		{name: "outbox: Append", prepare: nothing, call: func(ctx context.Context, s stores, _ any) error { return appends(ctx, s, msg) }},
		{name: "outbox: Append without a key", prepare: nothing, call: func(ctx context.Context, s stores, _ any) error {
			m := msg
			m.Key = ""
			return appends(ctx, s, m)
		}},
		{name: "outbox: Append of a known event", prepare: appended, call: func(ctx context.Context, s stores, _ any) error { return appends(ctx, s, msg) }},
		{name: "outbox: Claim", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.Claim(ctx, outbox.ClaimOptions{Handlers: msg.Handlers})
			return err
		}},
		{name: "outbox: Complete", prepare: leased, call: func(ctx context.Context, s stores, d any) error { return s.events.Complete(ctx, d.(*outbox.Delivery)) }},
		{name: "outbox: Complete in a transaction", prepare: leased, call: func(ctx context.Context, s stores, d any) error {
			return s.events.Transaction(ctx, func(ctx context.Context) error { return s.events.Complete(ctx, d.(*outbox.Delivery)) })
		}},
		{name: "outbox: Extend", prepare: leased, call: func(ctx context.Context, s stores, d any) error {
			return s.events.Extend(ctx, d.(*outbox.Delivery), time.Hour)
		}},
		{name: "outbox: Release", prepare: leased, call: func(ctx context.Context, s stores, d any) error { return s.events.Release(ctx, d.(*outbox.Delivery)) }},
		{name: "outbox: Retry", prepare: leased, call: func(ctx context.Context, s stores, d any) error {
			return s.events.Retry(ctx, d.(*outbox.Delivery), 0, nil)
		}},
		{name: "outbox: RetryNow", prepare: ended(func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error {
			return s.Retry(ctx, d, time.Hour, nil)
		}),
			call: func(ctx context.Context, s stores, d any) error {
				_, err := s.events.RetryNow(ctx, d.(*outbox.Delivery).ID)
				return err
			}},
		{name: "outbox: Interrupt", prepare: leased, call: func(ctx context.Context, s stores, d any) error {
			_, err := s.events.Interrupt(ctx, d.(*outbox.Delivery).ID)
			return err
		}},
		{name: "outbox: Bury", prepare: leased, call: func(ctx context.Context, s stores, d any) error {
			return s.events.Bury(ctx, d.(*outbox.Delivery), nil)
		}},
		{name: "outbox: Bury without a token", prepare: ended(func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error { return s.Release(ctx, d) }),
			call: func(ctx context.Context, s stores, d any) error {
				return s.events.Bury(ctx, &outbox.Delivery{ID: d.(*outbox.Delivery).ID}, nil)
			}},
		{name: "outbox: Requeue", prepare: ended(func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error { return s.Bury(ctx, d, nil) }),
			call: func(ctx context.Context, s stores, d any) error {
				_, err := s.events.Requeue(ctx, d.(*outbox.Delivery).ID)
				return err
			}},
		{name: "outbox: Discard", prepare: ended(func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error { return s.Bury(ctx, d, nil) }),
			call: func(ctx context.Context, s stores, d any) error {
				_, err := s.events.Discard(ctx, d.(*outbox.Delivery).ID)
				return err
			}},
		{name: "outbox: List", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.List(ctx, outbox.ListOptions{})
			return err
		}},
		{name: "outbox: Stuck", prepare: ended(func(ctx context.Context, s *outbox.Store, d *outbox.Delivery) error { return s.Retry(ctx, d, 0, nil) }),
			call: func(ctx context.Context, s stores, _ any) error {
				_, err := s.events.Stuck(ctx, outbox.StuckOptions{})
				return err
			}},
		{name: "outbox: Stats", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.Stats(ctx)
			return err
		}},
		{name: "outbox: Purge", prepare: completedExceptOne,
			call: func(ctx context.Context, s stores, _ any) error {
				_, err := s.events.Purge(ctx, outbox.PurgeOptions{CompletedBefore: time.Now().Add(time.Hour)})
				return err
			}},
		{name: "outbox: Bus.Drain", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			bus, err := outbox.NewBus(s.events, outbox.BusConfig{})
			if err == nil {
				err = outbox.Subscribe(bus, "h", func(context.Context, outbox.Event[intEvent]) error { return nil }, outbox.SubscribeOptions{})
			}
			if err == nil {
				_, err = bus.Drain(ctx)
			}
			return err
		}},
		{name: "outbox: PauseHandler", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.PauseHandler(ctx, "h", "")
			return err
		}},
		{name: "outbox: ResumeHandler", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.ResumeHandler(ctx, "h")
			return err
		}},
		{name: "outbox: PausedHandlers", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.PausedHandlers(ctx)
			return err
		}},
		{name: "outbox: RetireHandler", prepare: appended, call: func(ctx context.Context, s stores, _ any) error {
			_, err := s.events.RetireHandler(ctx, "h")
			return err
		}},
	}
}

// intEvent is an event payload of type "t".
type intEvent int

func (intEvent) EventType() string { return "t" }
