package store_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/mongostoretest"
)

// exerciseDueWork checks that pending entries remain claimable after any sequence of operations.
func exerciseDueWork(t *testing.T, h *harness) {
	run(t, h.withIndexes, dueWorkTests)
}

var dueWorkTests = tests{
	// Applies random operations, including corruption, to a few executions and checks the collection after
	// each. MONGOSTORE_TEST_SEED replays a run, and MONGOSTORE_TEST_STEPS sets its length.
	"IsNeverInvisible": func(t *testing.T, b *bundle) {
		mongotest.SkipIfShort(t, "sends many commands")
		b.skipInvariants = true
		rnd := rand.New(rand.NewPCG(mongotest.Seed(t), 1))
		w := &dueWorkModel{rnd: rnd, clock: b.clock, store: b.store, executions: b.executions, live: map[string]*mongostore.Lease{}}
		for step := range mongotest.EnvInt(t, "MONGOSTORE_TEST_STEPS", 400) {
			did := w.step(t)
			w.check(t, fmt.Sprintf("step %d: %s", step, did))
		}
		w.drain(t)
	},

	"IsDeliveredOnceDespiteOperatorActions": testRelayModel,
}

// dueWorkModel applies random operations to a store and tracks the leases that the test holds.
type dueWorkModel struct {
	rnd        *rand.Rand
	clock      *mongostoretest.Clock
	store      *mongostore.Store
	executions *mongo.Collection
	live       map[string]*mongostore.Lease // by execution ID
}

func (w *dueWorkModel) randomID() string { return fmt.Sprintf("x-%d", w.rnd.IntN(8)) }

func (w *dueWorkModel) randomLease() *mongostore.Lease {
	if len(w.live) == 0 {
		return nil
	}
	ids := slices.Sorted(maps.Keys(w.live)) // sorted, so that a seed replays the same run
	return w.live[ids[w.rnd.IntN(len(ids))]]
}

// step performs one random operation and returns its name.
func (w *dueWorkModel) step(t *testing.T) string {
	steps := []struct {
		name string
		do   func(t *testing.T) error
	}{
		{"commit", w.commit}, {"commit", w.commit}, {"commit", w.commit}, {"claim", w.claim}, {"claim", w.claim}, {"complete", w.complete},
		{"release", w.release}, {"retry", w.retry}, {"extend", w.extend}, {"bury", w.bury}, {"requeue", w.requeue}, {"ack", w.ack},
		{"delete a timer", w.deleteTimer}, {"pass time", w.passTime}, {"damage", w.damage}, {"adopt", w.adopt}, {"due timers", w.dueTimers},
		{"discard", w.discard}, {"bury without a lease", w.buryPending}, {"arm again", w.armAgain},
	}
	s := steps[w.rnd.IntN(len(steps))]
	err := s.do(t)
	if err != nil && !errors.Is(err, mongostore.ErrLeaseLost) && !errors.Is(err, mongostore.ErrDamaged) && !errors.Is(err, mongostore.ErrConflict) {
		require.NoError(t, err, s.name)
	}
	return s.name
}

func (w *dueWorkModel) commit(t *testing.T) error {
	ch := mongostore.Changes{}
	for range w.rnd.IntN(3) {
		ch.Emits = append(ch.Emits, mongostore.Emit{Event: "e"})
	}
	if w.rnd.IntN(4) == 0 {
		ch.Spawns = []mongostore.Spawn{{ChildID: "c"}}
	}
	if w.rnd.IntN(2) == 0 {
		ch.Timers = []mongostore.TimerOp{{Path: fmt.Sprintf("p.%d", w.rnd.IntN(3)), FireAt: w.clock.Now().Add(time.Duration(w.rnd.IntN(120)-20) * time.Second), Cancel: w.rnd.IntN(4) == 0}}
	}
	id := w.randomID()
	if l := w.live[id]; l != nil && w.rnd.IntN(2) == 0 {
		for _, e := range l.Outbox {
			ch.Acks = append(ch.Acks, e)
		}
	}
	var o order
	_, err := w.store.Update(t.Context(), id, &o, mongostore.UpdateOptions{Create: true}, func(to *mongostore.Changes) error { *to = ch; return nil })
	return err
}

func (w *dueWorkModel) claim(t *testing.T) error {
	leases, err := w.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 1 + w.rnd.IntN(3), LeaseFor: 30 * time.Second})
	for _, l := range leases {
		if held := w.live[l.ExecutionID]; held != nil {
			require.False(t, held.Until.After(w.clock.Now()), "a live lease on %s was broken", l.ExecutionID)
		}
		w.live[l.ExecutionID] = l
	}
	return err
}

// withRandomLease calls do with a random held lease, if any, and forgets the lease if do finishes it or
// fails.
func (w *dueWorkModel) withRandomLease(ends bool, do func(l *mongostore.Lease) error) error {
	l := w.randomLease()
	if l == nil {
		return nil
	}
	live := l.Until.After(w.clock.Now())
	err := do(l)
	if live && errors.Is(err, mongostore.ErrLeaseLost) {
		return fmt.Errorf("a live lease on %s was lost: %s", l.ExecutionID, err.Error())
	}
	if ends || err != nil {
		delete(w.live, l.ExecutionID)
	}
	return err
}

func (w *dueWorkModel) complete(t *testing.T) error {
	return w.withRandomLease(true, func(l *mongostore.Lease) error { return w.store.Complete(t.Context(), l) })
}

func (w *dueWorkModel) release(t *testing.T) error {
	return w.withRandomLease(true, func(l *mongostore.Lease) error { return w.store.Release(t.Context(), l) })
}

func (w *dueWorkModel) retry(t *testing.T) error {
	return w.withRandomLease(true, func(l *mongostore.Lease) error {
		return w.store.Retry(t.Context(), l, time.Duration(w.rnd.IntN(60))*time.Second, errors.New("x"))
	})
}

func (w *dueWorkModel) extend(t *testing.T) error {
	return w.withRandomLease(false, func(l *mongostore.Lease) error {
		return w.store.Extend(t.Context(), l, time.Duration(1+w.rnd.IntN(60))*time.Second)
	})
}

func (w *dueWorkModel) bury(t *testing.T) error {
	return w.withRandomLease(false, func(l *mongostore.Lease) error {
		for _, e := range l.Outbox {
			return w.store.Bury(t.Context(), e, nil)
		}
		for _, e := range l.Timers {
			return w.store.Bury(t.Context(), e, nil)
		}
		return nil
	})
}

func (w *dueWorkModel) requeue(t *testing.T) error {
	page, err := w.store.DeadLetters(t.Context(), mongostore.DeadLetterOptions{Limit: 3})
	if err != nil {
		return err
	}
	for _, l := range page.Items {
		if _, err := w.store.Requeue(t.Context(), l.Entry); err != nil {
			return err
		}
	}
	return nil
}

func (w *dueWorkModel) discard(t *testing.T) error {
	page, err := w.store.DeadLetters(t.Context(), mongostore.DeadLetterOptions{Limit: 1})
	if err == nil && len(page.Items) > 0 {
		_, err = w.store.Discard(t.Context(), page.Items[0].Entry)
	}
	return err
}

func (w *dueWorkModel) buryPending(t *testing.T) error {
	entries, err := w.store.PendingOutbox(t.Context(), 1)
	if err != nil || len(entries) == 0 {
		return err
	}
	return w.store.Bury(t.Context(), entries[0], nil)
}

func (w *dueWorkModel) armAgain(t *testing.T) error {
	return w.withRandomLease(false, func(l *mongostore.Lease) error {
		if len(l.Timers) == 0 {
			return nil
		}
		_, err := w.store.Update(t.Context(), l.ExecutionID, &order{}, mongostore.UpdateOptions{}, func(ch *mongostore.Changes) error {
			*ch = ackAndArmAgain(l.Timers[0])
			return nil
		})
		return err
	})
}

func (w *dueWorkModel) ack(t *testing.T) error {
	entries, err := w.store.PendingOutbox(t.Context(), 2)
	if err != nil {
		return err
	}
	return w.store.AckOutbox(t.Context(), entries...)
}

func (w *dueWorkModel) deleteTimer(t *testing.T) error {
	timers, err := w.store.DueTimers(t.Context(), w.clock.Now().Add(time.Hour), 1)
	if err != nil || len(timers) == 0 {
		return err
	}
	return w.store.DeleteTimer(t.Context(), timers[0])
}

func (w *dueWorkModel) dueTimers(t *testing.T) error {
	_, err := w.store.DueTimers(t.Context(), w.clock.Now(), 5)
	return err
}

func (w *dueWorkModel) passTime(*testing.T) error {
	w.clock.Advance(time.Duration(w.rnd.IntN(40)) * time.Second)
	return nil
}

func (w *dueWorkModel) adopt(t *testing.T) error {
	_, err := w.store.Adopt(t.Context())
	return err
}

// damage corrupts a field without making commits fail, and sets due_at, as an operator who edits the document
// would.
func (w *dueWorkModel) damage(t *testing.T) error {
	nan := bson.D{{Key: "until", Value: "soon"}, {Key: "attempts", Value: "many"}, {Key: "head", Value: bson.D{}}}
	all := []bson.D{
		{{Key: "outbox", Value: bson.A{5, bson.D{{Key: "seq", Value: "one"}}, bson.D{}}}},
		{{Key: "spawns", Value: bson.A{bson.D{{Key: "seq", Value: 1}, {Key: "child_id", Value: 7}}}}},
		{{Key: "timers.bad", Value: "soon"}},
		{{Key: "dead", Value: bson.A{5}}},
	}
	set := all[w.rnd.IntN(len(all))]
	id := w.randomID()
	if w.live[id] == nil && w.rnd.IntN(2) == 0 {
		set = append(set, bson.E{Key: "lease", Value: nan})
	}
	set = append(set, bson.E{Key: "due_at", Value: 1.0})
	_, err := w.executions.UpdateOne(t.Context(), bson.D{{Key: "_id", Value: id}, {Key: "version", Value: bson.D{{Key: "$gt", Value: 0}}}}, bson.D{{Key: "$set", Value: set}})
	return err
}

// check verifies that every document with pending entries is due in time and that live leases are intact.
func (w *dueWorkModel) check(t *testing.T, after string) {
	cursor, err := w.executions.Find(t.Context(), bson.D{})
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cursor.All(t.Context(), &docs))
	now := seconds(w.clock.Now())
	for _, doc := range docs {
		for _, field := range []string{"due_at", "timer_at", "dead_at", "lease"} {
			require.NotEqual(t, bson.TypeNull, doc.Lookup(field).Type, "%s: %s is null in %s", after, field, doc)
		}
		due, isDue := doc.Lookup("due_at").DoubleOK()
		require.True(t, !isDue || due == due, "%s: due_at is NaN in %s", after, doc)
		held, _ := doc.Lookup("lease", "until").DoubleOK()
		earliest, hasPending := earliestDue(doc, now)
		if hasPending {
			require.True(t, isDue, "%s: pending entries without due_at in %s", after, doc)
			require.LessOrEqual(t, due, max(earliest, held), "%s: due too late in %s", after, doc)
		}
		id := doc.Lookup("_id").StringValue()
		if l := w.live[id]; l != nil && l.Until.After(w.clock.Now()) {
			require.Equal(t, l.Token, doc.Lookup("lease", "token").StringValue(), "%s: a live lease was broken in %s", after, doc)
		}
	}
}

// earliestDue returns the time at which a document's first entry is due, and whether it has any pending
// entry.
func earliestDue(doc bson.Raw, now float64) (at float64, hasPending bool) {
	for _, field := range []string{"outbox", "spawns"} {
		if arr, ok := doc.Lookup(field).ArrayOK(); ok {
			if values, _ := arr.Values(); len(values) > 0 {
				return now, true
			}
		}
	}
	timers, ok := doc.Lookup("timers").DocumentOK()
	if !ok {
		return 0, false
	}
	elements, _ := timers.Elements()
	for _, e := range elements {
		if f, ok := e.Value().DoubleOK(); ok && (!hasPending || f < at) {
			at, hasPending = f, true
		}
	}
	return at, hasPending
}

// drain checks that claims alone find every pending entry.
func (w *dueWorkModel) drain(t *testing.T) {
	for range 200 {
		w.clock.Advance(time.Hour)
		leases, err := w.store.Claim(t.Context(), mongostore.ClaimOptions{Limit: 100})
		require.NoError(t, err)
		if len(leases) == 0 {
			break
		}
		for _, l := range leases {
			require.NoError(t, w.store.Complete(t.Context(), l))
		}
	}
	cursor, err := w.executions.Find(t.Context(), bson.D{})
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cursor.All(t.Context(), &docs))
	for _, doc := range docs {
		_, hasPending := earliestDue(doc, 0)
		require.False(t, hasPending, "never claimed: %s", doc)
	}
}
