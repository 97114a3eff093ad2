package mongostoretest

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// Twice wraps the handlers of a relay, so that each entry is delivered twice, as it is when a worker dies
// between the work and its receipt. The test fails with the entry, and with what differs, where the second
// delivery changes what is stored, returns an error, or panics. A handler that consumes its entry by Changes.Acks is
// called once, because nobody can get that entry again.
//
// It compares all collections in the database of the store. A field that is meant to change, such as one
// that counts attempts, is named in except as the failure names it: "ledger.attempts". What a handler does
// elsewhere, such as sending a mail, is done twice, for the test to see.
//
// One handler runs at a time. Meanwhile nobody else may write to the database, so use it with [Clock.RunFor],
// which also lets the handlers of a bus work one after the other, and not beside other writers.
func Twice(tb testing.TB, store *mongostore.Store, h mongostore.Handlers, except ...string) mongostore.Handlers {
	tb.Helper()
	backend := admin.ForStore(store)
	r := &repeater{tb: tb, backend: backend, world: rememberIn(tb, backend.Database().Name()), except: except}
	deliver := eachTwice(r, store, h.Outbox, forEntries)
	if deliver != nil {
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			r.world.delivered.Store(e.EntryID(), e)
			return deliver(ctx, e)
		}
	}
	h.Spawn, h.Timer = eachTwice(r, store, h.Spawn, forChildren), eachTwice(r, store, h.Timer, forEntries)
	return h
}

// EventTwice is [Twice] for a handler that subscribes to events of an outbox.Bus. A transactional one is called
// once, because its work and its receipt are one transaction.
func EventTwice[T outbox.Payload](tb testing.TB, store *outbox.Store, handle func(context.Context, outbox.Event[T]) error, except ...string) func(context.Context, outbox.Event[T]) error {
	tb.Helper()
	backend := admin.ForOutbox(store)
	r := &repeater{tb: tb, backend: backend, world: rememberIn(tb, backend.Database().Name()), except: except}
	return func(ctx context.Context, e outbox.Event[T]) error {
		if mongo.SessionFromContext(ctx) != nil {
			return handle(ctx, e)
		}
		comesAgain := func() (bool, error) { return true, nil }
		return r.run(ctx, delivery{"event " + e.ID, forEvents, func(ctx context.Context) error { return handle(ctx, e) }, comesAgain})
	}
}

func eachTwice[E mongostore.Entry](r *repeater, store *mongostore.Store, handle func(context.Context, E) error, advice string) func(context.Context, E) error {
	if handle == nil {
		return nil
	}
	return func(ctx context.Context, e E) error {
		comesAgain := func() (bool, error) { return owes(ctx, store, e) }
		return r.run(ctx, delivery{e.EntryID(), advice, func(ctx context.Context) error { return handle(ctx, e) }, comesAgain})
	}
}

// owes is whether the execution that owes an entry still does.
func owes(ctx context.Context, store *mongostore.Store, e mongostore.Entry) (bool, error) {
	in, err := store.Inspect(ctx, ownerOf(e))
	if errors.Is(err, mongostore.ErrNotFound) { // its handler has deleted it
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(owedBy(in), func(owed mongostore.Entry) bool { return owed.EntryID() == e.EntryID() }), nil
}

// repeater runs handlers twice.
type repeater struct {
	tb      testing.TB
	backend backend
	world   *world
	except  []string
	told    int
}

// delivery is what is done twice.
type delivery struct {
	id, advice string
	handle     func(ctx context.Context) error
	comesAgain func() (bool, error) // if nothing consumed it the first time
}

// again is the second time. A panic is an error then, as a relay has it: it would try once more, and nobody would hear.
func (d delivery) again(ctx context.Context) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	return d.handle(ctx)
}

// tell fails the test. What goes wrong each time is told a few times.
func (r *repeater) tell(d delivery, what string) {
	if r.told++; r.told <= mostShown {
		r.tb.Errorf("mongostoretest: %s was delivered twice, and the second time %s\n%s", d.id, what, d.advice)
	}
}

// isTwice is in the context of a handler that is called twice.
type isTwice struct{}

func (r *repeater) run(ctx context.Context, d delivery) error {
	if ctx.Value(isTwice{}) != nil {
		return d.handle(ctx) // for another handler, which is called twice itself and holds the lock
	}
	ctx = context.WithValue(ctx, isTwice{}, true)
	r.world.alone.Lock()
	defer r.world.alone.Unlock()
	if err := d.handle(ctx); err != nil {
		return err // it is tried again anyway
	}
	if again, err := d.comesAgain(); err != nil || !again {
		return err
	}
	before, err := look(ctx, r.backend)
	if err != nil {
		return err
	}
	if err := d.again(ctx); err != nil {
		r.tell(d, "its handler failed: "+err.Error())
		return nil
	}
	after, err := look(ctx, r.backend)
	if err != nil {
		return err
	}
	if differ := before.differences(after, r.except); len(differ) > 0 {
		r.tell(d, "changed this:\n  "+strings.Join(differ, "\n  "))
	}
	return nil
}

// What a failure advises.
const (
	forChildren = "A delivery may come again. Make the child by Store.CreateChild, which does it once."
	forEntries  = "A delivery may come again. Record its id in the write that handles it (UpdateOptions.EventID), or consume the entry by Changes.Acks."
	forEvents   = "A delivery may come again. Record the event's ID in the write that handles it, or subscribe with SubscribeOptions.Transactional."
)
