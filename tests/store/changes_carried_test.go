package store_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseCarried checks that metadata returned by Config.Carry at commit time is propagated to the commit's
// entries.
func exerciseCarried(t *testing.T, h *harness) {
	run(t, func(t *testing.T) *bundle {
		b := h.withIndexes(t)
		b.store = b.newStore(t, func(c *mongostore.Config) { c.Carry = carryRequestName })
		return b
	}, carriedTests)
}

type requestKey struct{}

// carryRequestName propagates the request name in ctx, plus keys and values that need escaping.
func carryRequestName(ctx context.Context) map[string]string {
	if name, ok := ctx.Value(requestKey{}).(string); ok {
		return map[string]string{"request": name, "$odd.": "ü\n", "": "<&>"}
	}
	return map[string]string{}
}

// commitInRequest commits with a request name in the context.
func (b *bundle) commitInRequest(t *testing.T, request string, exe mongostore.Execution, ch mongostore.Changes) {
	t.Helper()
	_, err := b.store.Commit(context.WithValue(t.Context(), requestKey{}, request), exe, ch)
	require.NoError(t, err)
}

// requestNames returns the request name propagated with each entry, or "" for an entry without metadata.
func requestNames[E interface{ Carried() map[string]string }](t *testing.T, entries []E) []string {
	t.Helper()
	names := []string{}
	for _, e := range entries {
		all := e.Carried()
		if all != nil {
			require.Equal(t, map[string]string{"request": all["request"], "$odd.": "ü\n", "": "<&>"}, all)
		}
		names = append(names, all["request"])
	}
	return names
}

// timersCarried returns the keys of the timers that have stored metadata.
func (b *bundle) timersCarried(t *testing.T, id string) []string {
	t.Helper()
	doc, _ := b.doc(t, id).Lookup("timers_carried").DocumentOK()
	if doc == nil {
		return []string{}
	}
	return fieldNames(t, doc)
}

var carriedTests = tests{
	"IsReturnedWithEveryEntry": func(t *testing.T, b *bundle) {
		entries := func(path string, second float64) mongostore.Changes {
			ch := emit("event of " + path)
			ch.Spawns, ch.Timers = []mongostore.Spawn{{ChildID: "child of " + path}}, []mongostore.TimerOp{arm(path, second)}
			return ch
		}
		o := newOrder("o")
		b.commitInRequest(t, "first", o, entries("$a.b", 1))
		b.commitInRequest(t, "second", o, entries("c", 2))
		b.commit(t, o, entries("d", 3))
		want := []string{"first", "second", ""}
		in := b.inspect(t, "o")
		require.Equal(t, want, requestNames(t, in.Outbox))
		require.Equal(t, want, requestNames(t, in.Spawns))
		require.Equal(t, want, requestNames(t, in.Timers))
		require.Equal(t, want, requestNames(t, b.outbox(t, 0)))
		require.Equal(t, want, requestNames(t, b.spawns(t, 0)))
		require.Equal(t, want, requestNames(t, b.dueTimers(t, 4, 0)))
		require.Equal(t, want[:2], requestNames(t, b.dueTimers(t, 2, 0)))
		require.Equal(t, map[string]float64{"\uFF3Csa\uFF0Eb": 1, "c": 2, "d": 3}, timersOf(t, b.doc(t, "o")), "timers are still stored as plain numbers")

		l := b.claimOnly(t)
		require.Equal(t, want, requestNames(t, l.Outbox))
		require.Equal(t, want, requestNames(t, l.Spawns))
		require.Equal(t, want, requestNames(t, l.Timers))
		require.NoError(t, b.store.Complete(t.Context(), l))
		require.Empty(t, b.timersCarried(t, "o"))
	},

	"StoresNothingWithoutMetadataOrEntries": func(t *testing.T, b *bundle) {
		without := b.newStore(t, func(*mongostore.Config) {})
		for id, store := range map[string]*mongostore.Store{"no hook": without, "an empty map": b.store} {
			o := newOrder(id)
			for i := range 3 {
				_, err := store.Commit(t.Context(), o, b.allChanges(fmt.Sprint(i)))
				require.NoError(t, err)
				require.NotContains(t, b.doc(t, id).String(), "carried")
			}
		}
		b.commitInRequest(t, "nothing to go along with", newOrder("o"), mongostore.Changes{Processed: "e", Trace: d("n", 1)})
		require.NotContains(t, b.doc(t, "o").String(), "carried")
	},

	"RescheduledTimerHasLatestMetadata": func(t *testing.T, b *bundle) {
		o := newOrder("o")
		armed := func(second float64) mongostore.Changes { return timerChanges(arm("x", second)) }
		b.commitInRequest(t, "first", o, armed(10))
		b.commitInRequest(t, "second", o, armed(20))
		require.Equal(t, []string{"second"}, requestNames(t, b.dueTimers(t, 30, 0)))
		b.commit(t, o, armed(30))
		require.Equal(t, []string{""}, requestNames(t, b.dueTimers(t, 30, 0)))
		require.Empty(t, b.timersCarried(t, "o"))
		b.commitInRequest(t, "third", o, armed(40))
		b.set(t, "o", d("timers.x", 50.0)) // reschedule as harel does
		require.Equal(t, []string{""}, requestNames(t, b.dueTimers(t, 60, 0)), "the metadata belongs to the previous fire time")
		require.Equal(t, []string{""}, requestNames(t, b.inspect(t, "o").Timers))
	},

	"IsRemovedWithTimer": func(t *testing.T, b *bundle) {
		o := newOrder("o")
		var ops []mongostore.TimerOp
		for i, path := range []string{"cancelled", "acked", "deleted", "completed", "late"} {
			ops = append(ops, arm(path, float64(i+1)))
		}
		b.commitInRequest(t, "r", o, mongostore.Changes{Emits: emit(1, 2).Emits, Timers: ops})
		require.Len(t, b.timersCarried(t, "o"), 5)
		due := b.dueTimers(t, 4, 0)
		b.commitInRequest(t, "more", o, mongostore.Changes{
			Emits: emit(3).Emits, Timers: []mongostore.TimerOp{{Path: "cancelled", Cancel: true}, arm("late", 5)},
			Acks: []mongostore.Entry{due[1], b.outbox(t, 1)[0]}, // forces a pipeline update
		})
		require.Equal(t, []string{"r", "more"}, requestNames(t, b.outbox(t, 0)))
		require.NoError(t, b.store.DeleteTimer(t.Context(), due[2]))
		require.Equal(t, []string{"completed", "late"}, b.timersCarried(t, "o"))
		l := b.claimOnly(t)
		b.commitInRequest(t, "again", o, timerChanges(arm("late", 6))) // reschedule while the previous firing is being handled
		require.NoError(t, b.store.Complete(t.Context(), l))
		require.Equal(t, []string{"late"}, b.timersCarried(t, "o"))
		require.Equal(t, []string{"again"}, requestNames(t, b.dueTimers(t, 6, 0)))
	},

	"SurvivesBuryAndRequeue": func(t *testing.T, b *bundle) {
		ch := emit("1", "2")
		ch.Spawns, ch.Timers = []mongostore.Spawn{{ChildID: "c"}}, []mongostore.TimerOp{arm("x.y", 1), arm("z", 1)}
		o := newOrder("o")
		b.commitInRequest(t, "r", o, ch)
		l := b.claimOnly(t)
		for _, e := range []mongostore.Entry{l.Outbox[0], l.Spawns[0], l.Timers[0], l.Timers[1]} {
			require.NoError(t, b.store.Bury(t.Context(), e, errors.New("broken")))
		}
		require.NoError(t, b.store.Release(t.Context(), l))
		require.Empty(t, b.timersCarried(t, "o"))
		b.commitInRequest(t, "again", o, timerChanges(arm("z", 2)))
		for _, letter := range b.deadLetters(t, mongostore.DeadLetterOptions{}) {
			require.Equal(t, "r", letter.Entry.(interface{ Carried() map[string]string }).Carried()["request"])
			bare := letter.Entry
			if timer, ok := bare.(mongostore.Timer); ok { // a caller that knows only the timer's ID has no metadata
				bare = mongostore.Timer{ExecutionID: timer.ExecutionID, Path: timer.Path, FireAt: timer.FireAt}
			}
			n, err := b.store.Requeue(t.Context(), bare)
			require.NoError(t, err)
			require.Equal(t, 1, n)
		}
		l = b.claimOnly(t)
		require.Equal(t, []string{"r", "r"}, requestNames(t, l.Outbox))
		require.Equal(t, []string{"r"}, requestNames(t, l.Spawns))
		require.Equal(t, []string{"r", "again"}, requestNames(t, l.Timers))
	},

	"BuryAndRequeueAddNoMetadata": func(t *testing.T, b *bundle) {
		b.create(t, "o", timerChanges(arm("x", 1)))
		due := b.dueTimers(t, 1, 0)
		require.NoError(t, b.store.Bury(t.Context(), due[0], nil))
		n, err := b.store.Requeue(t.Context(), due[0])
		require.NoError(t, err)
		require.Equal(t, 1, n)
		require.NotContains(t, b.doc(t, "o").String(), "carried")
	},

	"RelayDeliversMetadataOfEachStep": func(t *testing.T, b *bundle) {
		o := newOrder("o")
		b.commitInRequest(t, "request", o, emit(1))
		var seen []string
		relay, err := b.store.NewRelay(mongostore.Handlers{
			Outbox: func(ctx context.Context, e mongostore.OutboxEntry) error {
				seen = append(seen, requestNames(t, []mongostore.OutboxEntry{e})...)
				ctx = context.WithValue(ctx, requestKey{}, fmt.Sprintf("step %d", len(seen)))
				_, err := b.store.Update(ctx, "o", &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
					ch.Acks = []mongostore.Entry{e}
					if len(seen) < 4 {
						ch.Emits = []mongostore.Emit{{Event: 1}}
					}
					return nil
				})
				return err
			},
			Spawn: func(context.Context, mongostore.SpawnEntry) error { return nil },
			Timer: func(context.Context, mongostore.Timer) error { return nil },
		}, mongostore.RelayConfig{Workers: 1})
		require.NoError(t, err)
		stop := runInBackground(t, relay)
		require.Eventually(t, func() bool {
			st, err := b.store.Stats(t.Context())
			return err == nil && st.Pending == 0
		}, mongotest.Timeout, 5*time.Millisecond)
		stop()
		require.Equal(t, []string{"request", "step 1", "step 2", "step 3"}, seen)
	},

	"DropsOversizedAndInvalidValues": func(t *testing.T, b *bundle) {
		for name, c := range map[string]struct{ given, want map[string]string }{
			"too long":            {map[string]string{"id": "1", "long": filler(4096), "rest": filler(4000)}, map[string]string{"id": "1", "rest": filler(4000)}},
			"at the limit":        {map[string]string{"id": filler(4094)}, map[string]string{"id": filler(4094)}},
			"not UTF-8":           {map[string]string{"id": "1", "a": "\xff", "\xff": "b"}, map[string]string{"id": "1"}},
			"only value too long": {map[string]string{"id": filler(4095)}, nil},
			"empty key and value": {map[string]string{"": ""}, map[string]string{"": ""}},
		} {
			var log mongotest.LogBuffer
			store := b.newStore(t, func(cfg *mongostore.Config) {
				cfg.Carry = func(context.Context) map[string]string { return c.given }
				cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
			})
			_, err := store.Commit(t.Context(), newOrder(name), emit(1))
			require.NoError(t, err)
			require.Equal(t, c.want, b.inspect(t, name).Outbox[0].Carried(), name)
			require.Equal(t, len(c.given) > len(c.want), strings.Contains(log.String(), "left_out"), log.String())
		}
		many := map[string]string{}
		for _, name := range numberedIDs("n", 33) {
			many[name] = name
		}
		store := b.newStore(t, func(cfg *mongostore.Config) { cfg.Carry = func(context.Context) map[string]string { return many } })
		_, err := store.Commit(t.Context(), newOrder("many"), emit(1))
		require.NoError(t, err)
		require.Len(t, b.inspect(t, "many").Outbox[0].Carried(), 32)
	},

	"NeverFailsCommit": func(t *testing.T, b *bundle) {
		b.store = b.newStore(t, func(cfg *mongostore.Config) {
			cfg.Carry = func(context.Context) map[string]string { return map[string]string{"long": filler(4000)} }
		})
		full := b.create(t, "full")
		b.set(t, "full", d("pad", filler(maxDocument-3000)))
		b.commit(t, full, emit(1))
		require.Nil(t, b.inspect(t, "full").Outbox[0].Carried())

		b.commit(t, newOrder("many"), emit(make([]any, 5000)...)) // 20 MB of metadata in total
		require.Len(t, b.inspect(t, "many").Outbox, 5000)

		damaged := b.create(t, "damaged")
		b.set(t, "damaged", d("timers_carried", "text"))
		b.commit(t, damaged, timerChanges(arm("x", 1)))
		require.Equal(t, map[string]float64{"x": 1}, timersOf(t, b.doc(t, "damaged")))
		l := b.claim(t, 10)
		require.Len(t, l, 3)
		for _, l := range l {
			require.NoError(t, b.store.Complete(t.Context(), l))
		}
	},

	"RetriedCommitIsRecognizedDespiteNewMetadata": func(t *testing.T, b *bundle) {
		tries := 0
		proxied := b.withProxy(t, shortOutcomeTimeout, func(cfg *mongostore.Config) {
			cfg.Carry = func(context.Context) map[string]string {
				tries++
				return map[string]string{"request": fmt.Sprint(tries)}
			}
		})
		o := newOrder("o")
		proxied.commitWithUnknownOutcome(t, o, emit(1), mongotest.Pass, mongotest.Cut)
		_, err := proxied.store.Commit(t.Context(), o, emit(1))
		require.NoError(t, err)
		entries := b.outbox(t, 0)
		require.Len(t, entries, 1)
		require.Equal(t, "1", entries[0].Carried()["request"])
	},

	"MalformedMetadataIsIgnored": func(t *testing.T, b *bundle) {
		for id, text := range map[string]any{"no text": 5, "no JSON": "{", "no map": "[]", "empty": "{}", "no names": bson.D{}} {
			b.create(t, id, emit(1))
			b.set(t, id, d("outbox.0.carried", text))
		}
		for _, e := range b.outbox(t, 0) {
			require.Nil(t, e.Carried(), e.ExecutionID)
		}
		require.Len(t, b.claim(t, 10), 5)
		require.Empty(t, b.damage.take())
	},
}
