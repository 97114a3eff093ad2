package store_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// exerciseTraceTimes tests Inspection.TraceTimes.
func exerciseTraceTimes(t *testing.T, h *harness) { run(t, h.withIndexes, traceTimeTests) }

var unknownTime time.Time

// tick advances the clock, and returns its time as a trace stores it.
func (b *bundle) tick() time.Time {
	return b.clock.Advance(1001 * time.Millisecond).UTC().Truncate(time.Millisecond)
}

func (b *bundle) requireTraceTimes(t *testing.T, id string, want ...time.Time) {
	t.Helper()
	require.Equal(t, want, b.inspect(t, id).TraceTimes)
}

// appendForeignStep appends a step without a time, as harel does, and keeps the last keep steps.
func (b *bundle) appendForeignStep(t *testing.T, id string, index, keep int) {
	t.Helper()
	steps := d("$each", bson.A{d("by", "another writer", "index", index)}, "$slice", -keep)
	b.change(t, id, d("$push", d("trace", steps), "$max", d("trace_next", index+1)))
}

func withStep(n int) mongostore.Changes { return mongostore.Changes{Trace: d("n", n)} }

var traceTimeTests = tests{
	"AreStoredByEveryKindOfWrite": func(t *testing.T, b *bundle) {
		for _, id := range []string{"inserted", "appended first"} {
			var want []time.Time
			if id == "appended first" {
				want = append(want, b.tick())
				b.appendTrace(t, id, d())
			}
			want = append(want, b.tick())
			o := b.create(t, id, mongostore.Changes{Trace: d("index", 99, "$text", "$x", "n", 1.0)})
			want = append(want, b.tick())
			b.commit(t, o, b.allChanges("ev-1"))
			pipeline := b.allChanges("ev-2") // acks and emits at once
			pipeline.Acks = []mongostore.Entry{b.inspect(t, id).Outbox[0]}
			want = append(want, b.tick())
			b.commit(t, o, pipeline)
			want = append(want, b.tick())
			b.appendTrace(t, id, d("n", bson.A{d("$a", nil)}))
			want = append(want, b.tick())
			b.appendTrace(t, id, d("index", int64(1)<<40, "n", 1))
			want = append(want, b.tick())
			b.commit(t, o, withStep(1))
			b.tick()
			b.commit(t, o, mongostore.Changes{})
			b.requireTraceTimes(t, id, want...)
		}
	},

	"AreStoredWhenTheServerChoosesTheIndex": func(t *testing.T, b *bundle) {
		o := b.create(t, "o-1")
		proxy := mongotest.NewProxy(t, b.server.Addr(t))
		store := b.newStoreOn(t, b.server.Client(t, b.through(t, proxy)), func(*mongostore.Config) {})
		proxy.OnRequest(func(m *mongotest.Message) mongotest.Action {
			if m.Command == "update" { // take the index that the commit wants
				assertNoError(t, b.store.AppendTrace(context.Background(), "o-1", d()))
			}
			return mongotest.Pass
		})
		now := b.tick()
		_, err := store.Commit(t.Context(), o, withStep(1))
		require.NoError(t, err)
		b.requireTraceTimes(t, "o-1", now, now, now, now, now)
	},

	"LeaveTheStepsAndTheCommandsUnchanged": func(t *testing.T, b *bundle) {
		var sent mongotest.Commands
		store := b.newStoreOn(t, b.server.Client(t, options.Client().SetMonitor(sent.Monitor())), func(*mongostore.Config) {})
		o := b.create(t, "o-1", withStep(0))
		_, err := store.Commit(t.Context(), o, withStep(1))
		require.NoError(t, err)
		require.Equal(t, []string{"update"}, sent.Names())
		require.Equal(t, bson.TypeEmbeddedDocument, sent.Commands()[0].Body.Lookup("updates", "0", "u").Type, "not a pipeline")
		var steps []bson.D
		require.NoError(t, b.store.ReadTrace(t.Context(), "o-1", &steps))
		require.Equal(t, []bson.D{d("n", int32(0), "index", int32(0)), d("n", int32(1), "index", int32(1))}, steps)
	},

	"AreBounded": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		for traceMax, slots := range map[int]int{3: 3, -1: 256} {
			id := fmt.Sprint("o", traceMax)
			store, o := b.newStore(t, func(c *mongostore.Config) { c.TraceMax = traceMax }), newOrder(id)
			var want []time.Time
			for range slots + 2 {
				want = append(want, b.tick())
				_, err := store.Commit(t.Context(), o, withStep(0))
				require.NoError(t, err)
			}
			if want = want[2:]; traceMax < 0 {
				want = append([]time.Time{unknownTime, unknownTime}, want...)
			}
			b.requireTraceTimes(t, id, want...)
			require.Len(t, fieldNames(t, b.doc(t, id).Lookup("trace_at").Document()), slots)
		}
	},

	"AreUnknownForOtherWriters": func(t *testing.T, b *bundle) {
		first := b.tick()
		o := b.create(t, "o-1", withStep(0))
		b.appendForeignStep(t, "o-1", 1, 10)
		third := b.tick()
		b.commit(t, o, withStep(2))
		b.appendForeignStep(t, "o-1", 0, 10) // harel has its own counter
		b.requireTraceTimes(t, "o-1", first, unknownTime, third, unknownTime)
		b.appendForeignStep(t, "o-1", 2, 2)
		b.requireTraceTimes(t, "o-1", unknownTime, unknownTime)
	},

	"AreNeverThoseOfAnotherStep": func(t *testing.T, b *bundle) {
		b.appendTrace(t, "o-1", d("n", 1))
		second := b.tick()
		b.appendTrace(t, "o-1", d("n", 2, "index", 0))
		b.tick()
		b.appendTrace(t, "o-1", d("n", 3, "index", "text"))
		b.requireTraceTimes(t, "o-1", unknownTime, second, unknownTime)
		b.appendTrace(t, "o-1", d("n", 2, "index", 0))
		b.requireTraceTimes(t, "o-1", unknownTime, unknownTime, unknownTime, unknownTime)
		b.skipInvariants = true
	},

	"AreKnownFrom1970To2109": func(t *testing.T, b *bundle) {
		for year, known := range map[int]bool{1969: false, 1971: true, 2109: true, 2110: false} {
			now, id := time.Date(year, 1, 1, 0, 0, 0, 0, time.UTC), fmt.Sprint(year)
			store := b.newStore(t, func(c *mongostore.Config) { c.Clock = mongotest.FixedClock(now) })
			_, err := store.Commit(t.Context(), newOrder(id), withStep(0))
			require.NoError(t, err)
			require.NoError(t, store.AppendTrace(t.Context(), id, d()))
			if !known {
				now = unknownTime
			}
			b.requireTraceTimes(t, id, now, now)
		}
	},

	"DamageBlocksNoWrite": func(t *testing.T, b *bundle) {
		for i, damage := range []any{nil, "text", 5, d("0", "text", "1", d())} {
			for _, write := range []string{"commit", "pipeline", "append"} {
				id := fmt.Sprint(write, i)
				o := b.create(t, id, b.allChanges("ev-1"))
				b.set(t, id, d("trace_at", damage))
				in := b.inspect(t, id)
				require.NoError(t, in.Summary.Err)
				now, ch := b.tick(), b.allChanges("ev-2")
				switch write {
				case "append":
					b.appendTrace(t, id, d())
				case "pipeline":
					ch.Acks = []mongostore.Entry{in.Outbox[0]}
					fallthrough
				default:
					b.commit(t, o, ch)
				}
				b.requireTraceTimes(t, id, unknownTime, now)
			}
		}
	},

	"AreDroppedFromAFullDocument": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "writes 16 MiB")
		store, o := b.newStore(t, func(c *mongostore.Config) { c.TraceMax = 1 }), newOrder("o-1")
		for range 8 { // fills the slots of the commit IDs
			_, err := store.Commit(t.Context(), o, withStep(0))
			require.NoError(t, err)
		}
		b.unset(t, "o-1", "trace_at")
		b.padDocument(t, "o-1", 5)
		_, err := store.Commit(t.Context(), o, withStep(1))
		require.NoError(t, err, "the commit fits without trace_at")
		b.requireTraceTimes(t, "o-1", unknownTime)
	},
}
