package store_test

import (
	"context"
	"encoding/json"
	"errors"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseSteps tests workflows whose handler acks its event in the commit that emits the next. The relay and
// handler reuse that commit's cached state, and must stay correct when other writers change the execution.
func exerciseSteps(t *testing.T, h *harness) {
	run(t, h.withIndexes, stepTests)
}

// workflow drives an order that records each event in its Notes. The steps are the events "1" to "4", each of
// which emits the next.
type workflow struct {
	*bundle
	other         *mongostore.Store
	seen          []string                                                       // delivered entries, in order
	afterCommit   map[string]func(ctx context.Context, e mongostore.OutboxEntry) // by event; runs after the handler's commit
	inUpdate      func(step string, o *order) error                              // runs inside the handler's Update
	handlerResult func(step string) error                                        // supplies the handler's return value
	poll          time.Duration                                                  // RelayConfig.PollEvery
}

func newWorkflow(b *bundle) *workflow {
	return &workflow{
		bundle: b, afterCommit: map[string]func(context.Context, mongostore.OutboxEntry){},
		inUpdate: func(string, *order) error { return nil }, handlerResult: func(string) error { return nil },
	}
}

// run runs a relay until nothing is pending, and returns the final order.
func (w *workflow) run(t *testing.T) *order {
	t.Helper()
	w.other = w.newStore(t, func(*mongostore.Config) {})
	w.create(t, "o", emit("1"))
	handlers := mongostore.Handlers{
		Outbox: w.step,
		Spawn: func(ctx context.Context, e mongostore.SpawnEntry) error {
			w.seen = append(w.seen, "child "+e.ChildID)
			return nil
		},
		Timer: func(_ context.Context, e mongostore.Timer) error {
			w.seen = append(w.seen, "timer "+e.Path)
			return nil
		},
	}
	w.runUntilIdle(t, handlers, mongostore.RelayConfig{Workers: 1, PollEvery: w.poll})
	return w.load(t, "o")
}

// runUntilIdle runs a relay until no entry is pending.
func (b *bundle) runUntilIdle(t *testing.T, h mongostore.Handlers, cfg ...mongostore.RelayConfig) {
	t.Helper()
	r, err := b.store.NewRelay(h, append(cfg, mongostore.RelayConfig{})[0])
	require.NoError(t, err)
	defer runInBackground(t, r)()
	require.Eventually(t, func() bool {
		st, err := b.store.Stats(t.Context())
		return err == nil && st.Pending == 0
	}, mongotest.Timeout, 5*time.Millisecond, "entries are still pending")
}

func (w *workflow) step(ctx context.Context, e mongostore.OutboxEntry) error {
	var event string
	if err := e.Decode(&event); err != nil {
		return err
	}
	w.seen = append(w.seen, event)
	var o order
	_, err := w.store.Update(ctx, e.ExecutionID, &o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
		o.Notes = append(o.Notes, event)
		ch.Acks = []mongostore.Entry{e}
		if event >= "1" && event < "4" {
			ch.Emits = []mongostore.Emit{{Event: string(event[0] + 1)}}
		}
		return w.inUpdate(event, &o)
	})
	if err != nil {
		return err
	}
	if then := w.afterCommit[event]; then != nil {
		then(ctx, e)
	}
	return w.handlerResult(event)
}

// updateFromOtherStore changes the order as another process would.
func (w *workflow) updateFromOtherStore(t *testing.T, ch mongostore.Changes, change func(o *order)) {
	t.Helper()
	var o order
	_, err := w.other.Update(t.Context(), "o", &o, mongostore.UpdateOptions{}, func(to *mongostore.Changes) error {
		*to = ch
		change(&o)
		return nil
	})
	require.NoError(t, err)
}

// zeroCopyCodec returns a []byte without copying it, and encodes other values as JSON.
type zeroCopyCodec struct{}

func (zeroCopyCodec) Marshal(v any) ([]byte, error) {
	if data, is := v.([]byte); is {
		return data, nil
	}
	return json.Marshal(v)
}

func (zeroCopyCodec) Unmarshal(data []byte, v any) error { return json.Unmarshal(data, v) }

var stepTests = tests{
	"EachSeesThePreviousCommit": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		require.Equal(t, []string{"1", "2", "3", "4"}, w.run(t).Notes)
		require.Equal(t, []string{"1", "2", "3", "4"}, w.seen)
	},

	"SeeAnotherWritersCommitBetweenSteps": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["2"] = func(context.Context, mongostore.OutboxEntry) {
			w.updateFromOtherStore(t, emit("signal"), func(o *order) { o.Notes = append(o.Notes, "other") })
		}
		require.Equal(t, []string{"1", "2", "other", "3", "signal", "4"}, w.run(t).Notes)
		require.Equal(t, []string{"1", "2", "3", "signal", "4"}, w.seen)
	},

	"UpdateSeesACancellationAfterAPause": func(t *testing.T, b *bundle) {
		for _, pause := range []func(){func() { time.Sleep(20 * time.Millisecond) }, func() { b.clock.Advance(20 * time.Millisecond) }} {
			w := newWorkflow(b)
			w.afterCommit["1"] = func(context.Context, mongostore.OutboxEntry) {
				w.updateFromOtherStore(t, mongostore.Changes{}, func(o *order) { o.Status = "CANCELLED" })
				pause()
			}
			var seen []string
			w.inUpdate = func(_ string, o *order) error {
				seen = append(seen, o.Status)
				return nil
			}
			o := w.run(t)
			require.Equal(t, []string{"RUNNING", "CANCELLED", "CANCELLED", "CANCELLED"}, seen)
			require.NoError(t, b.store.Delete(t.Context(), "o", o.Version))
		}
	},

	"UpdateSeesACancellationDuringASlowCommit": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		var proxy *mongotest.Proxy
		b.store, proxy = b.newProxiedStore(t, func(*mongostore.Config) {})
		t.Cleanup(func() { assertNoError(t, b.store.Close(context.Background())) })
		var seen []string
		w.inUpdate = func(_ string, o *order) error {
			if seen = append(seen, o.Status); len(seen) == 1 {
				proxy.OnReply(func(m *mongotest.Message) mongotest.Action {
					if m.Command != "update" || m.Request.Lookup("updates", "0", "q", "version").Type == 0 {
						return mongotest.Pass
					}
					proxy.OnReply(nil)
					w.updateFromOtherStore(t, mongostore.Changes{}, func(o *order) { o.Status = "CANCELLED" })
					return mongotest.Delay(100 * time.Millisecond)
				})
			}
			return nil
		}
		w.run(t)
		require.Equal(t, []string{"RUNNING", "CANCELLED", "CANCELLED", "CANCELLED"}, seen)
	},

	"ErrorFromStaleCachedStateCausesNoRedelivery": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["1"] = func(context.Context, mongostore.OutboxEntry) {
			w.updateFromOtherStore(t, mongostore.Changes{}, func(o *order) { o.Total = 1 })
		}
		w.inUpdate = func(event string, o *order) error {
			if event == "2" && o.Total == 0 {
				return errors.New("not paid")
			}
			return nil
		}
		w.run(t)
		require.Equal(t, []string{"1", "2", "3", "4"}, w.seen, "no event is delivered twice")
	},

	"SpawnIsDeliveredBeforeLaterEvents": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		asked := false
		w.inUpdate = func(event string, o *order) error {
			if event == "2" && !asked { // while this step is in flight
				asked = true
				w.updateFromOtherStore(t, mongostore.Changes{Spawns: []mongostore.Spawn{{ChildID: "c"}}}, func(*order) {})
			}
			return nil
		}
		w.run(t)
		require.Equal(t, []string{"1", "2", "child c", "3", "4"}, w.seen)
	},

	"LocalCommitIsDeliveredWithoutAPoll": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.poll = time.Hour
		w.afterCommit["3"] = func(context.Context, mongostore.OutboxEntry) { w.commit(t, w.load(t, "o"), emit("signal")) }
		w.run(t)
		require.Equal(t, []string{"1", "2", "3", "4", "signal"}, w.seen)
	},

	"AStepMayCommitTwice": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["1"] = func(ctx context.Context, e mongostore.OutboxEntry) {
			var o order
			_, err := w.store.Update(ctx, "o", &o, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
				o.Notes = append(o.Notes, "again")
				*ch = emit("more")
				return nil
			})
			require.NoError(t, err)
		}
		require.Equal(t, []string{"1", "again", "2", "more", "3", "4"}, w.run(t).Notes)
		require.Equal(t, []string{"1", "2", "more", "3", "4"}, w.seen)
	},

	"ATimerThatAStepArmsFires": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["3"] = func(ctx context.Context, e mongostore.OutboxEntry) {
			o := w.load(t, "o")
			_, err := w.store.Commit(ctx, o, timerChanges(mongostore.TimerOp{Path: "late", FireAt: b.clock.Now().Add(-time.Second)}))
			require.NoError(t, err)
		}
		w.run(t)
		require.ElementsMatch(t, []string{"1", "2", "3", "4", "timer late"}, w.seen)
	},

	"ATimerThatIsDueWaitsForOneStep": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["1"] = func(ctx context.Context, e mongostore.OutboxEntry) {
			_, err := w.store.Commit(ctx, w.load(t, "o"), timerChanges(mongostore.TimerOp{Path: "soon", FireAt: b.clock.Now().Add(time.Second)}))
			require.NoError(t, err)
		}
		w.afterCommit["2"] = func(context.Context, mongostore.OutboxEntry) { b.clock.Advance(time.Second) }
		w.run(t)
		require.Equal(t, []string{"1", "2", "3", "timer soon", "4"}, w.seen)
	},

	"RecreatedExecutionIsClaimedAgain": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		b.create(t, "another", timerChanges(mongostore.TimerOp{Path: "end", FireAt: b.clock.Now().Add(time.Second)})) // keeps an entry pending throughout
		w.afterCommit["4"] = func(ctx context.Context, e mongostore.OutboxEntry) {
			require.NoError(t, w.store.Delete(ctx, "o", w.load(t, "o").Version))
			_, err := w.store.Update(ctx, "o", &order{}, mongostore.UpdateOptions{Create: true}, func(ch *mongostore.Changes) error {
				*ch = emit("anew")
				ch.Acks = []mongostore.Entry{e}
				return nil
			})
			require.NoError(t, err)
		}
		w.afterCommit["anew"] = func(context.Context, mongostore.OutboxEntry) { b.clock.Advance(time.Second) }
		w.run(t)
		require.Equal(t, []string{"1", "2", "3", "4", "anew", "timer end"}, w.seen)
	},

	"ClockJumpCausesNoRedelivery": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["1"] = func(context.Context, mongostore.OutboxEntry) { b.clock.Advance(time.Hour) }
		w.afterCommit["2"] = func(context.Context, mongostore.OutboxEntry) {
			require.Empty(t, b.claim(t, 0), "the execution is leased")
		}
		w.run(t)
		require.Equal(t, []string{"1", "2", "3", "4"}, w.seen)
	},

	"EventRemovedByAStepIsNotDelivered": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		for name, takeBack := range map[string]func(context.Context, mongostore.OutboxEntry) error{
			"acked":  func(ctx context.Context, e mongostore.OutboxEntry) error { return w.store.AckOutbox(ctx, e) },
			"buried": func(ctx context.Context, e mongostore.OutboxEntry) error { return w.store.Bury(ctx, e, nil) },
			"deleted": func(ctx context.Context, e mongostore.OutboxEntry) error {
				defer w.create(t, "o")
				return w.store.Delete(ctx, "o", w.load(t, "o").Version)
			},
		} {
			w.seen = nil
			w.afterCommit["2"] = func(ctx context.Context, _ mongostore.OutboxEntry) {
				require.NoError(t, takeBack(ctx, w.outbox(t, 0)[0]), name)
			}
			w.run(t)
			require.Equal(t, []string{"1", "2"}, w.seen, name)
			require.NoError(t, w.store.Delete(t.Context(), "o", w.load(t, "o").Version))
		}
	},

	"AnEventIsDeliveredAsItWasCommitted": func(t *testing.T, b *bundle) {
		b.store = b.newStore(t, func(c *mongostore.Config) { c.Codec = zeroCopyCodec{} })
		b.create(t, "o", emit([]byte("1")))
		seen := make(chan string, 2)
		h := (&deliveries{}).handlers()
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			seen <- string(e.Event)
			buffer := []byte("2")
			ch := mongostore.Changes{Acks: []mongostore.Entry{e}}
			if e.Seq == 1 {
				ch.Emits = []mongostore.Emit{{Event: buffer}}
			}
			_, err := b.store.Commit(ctx, b.load(t, "o"), ch)
			copy(buffer, "?") // the caller may reuse the buffer after Commit
			return err
		}
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{})
		require.NoError(t, err)
		defer runInBackground(t, r)()
		require.Equal(t, []string{"1", "2"}, []string{<-seen, <-seen})
	},

	"ErrorAfterTheCommitDoesNotCountAgainstTheNextStep": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.handlerResult = func(step string) error {
			if step == "1" {
				return mongostore.RetryAfter(0, errors.New("too late"))
			}
			return nil
		}
		w.afterCommit["2"] = func(_ context.Context, e mongostore.OutboxEntry) { require.Equal(t, 1, e.Attempt) }
		w.run(t)
		require.Equal(t, []string{"1", "2", "3", "4"}, w.seen)
	},

	"StepAddsAtMost100EventsToItsLease": func(t *testing.T, b *bundle) {
		const emitted = 150
		var got deliveries
		all := make(chan bool)
		h := got.handlers()
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			if e.Seq == 1+emitted {
				close(all)
			}
			if e.Seq > 1 {
				return nil
			}
			ch := emit(make([]any, emitted)...)
			ch.Acks = []mongostore.Entry{e}
			_, err := b.store.Commit(ctx, b.load(t, "o"), ch)
			return err
		}
		b.create(t, "o", emit("1"))
		r, err := b.store.NewRelay(h, mongostore.RelayConfig{Observe: got.observe})
		require.NoError(t, err)
		stop := runInBackground(t, r)
		<-all
		stop()
		claimed := 0
		for _, e := range got.events {
			if claimed++; e.What != "claimed" {
				claimed = 0
			}
			require.LessOrEqual(t, claimed, 100)
		}
	},

	"AckOutsideTheLeaseIsHarmless": func(t *testing.T, b *bundle) {
		w := newWorkflow(b)
		w.afterCommit["1"] = func(context.Context, mongostore.OutboxEntry) {
			entries, err := w.other.PendingOutbox(t.Context(), 0)
			require.NoError(t, err)
			require.NoError(t, w.other.AckOutbox(t.Context(), entries...))
		}
		w.run(t)
		require.Equal(t, "1", w.seen[0])
	},
}
