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

// Twice wraps a relay's handlers to check that they are idempotent. Each entry is delivered twice, as happens
// when a worker crashes after handling an entry and before acknowledging it. If the second delivery changes
// the database, returns an error or panics, the test fails and prints the entry and the differences. A
// handler that acknowledges its entry through Changes.Acks is called only once, because that entry cannot be
// redelivered.
//
// Twice compares all collections in the store's database. To ignore a field that is expected to change, such
// as an attempt counter, list it in except as the failure message names it: "ledger.attempts". Side effects
// outside the database, such as sending an email, happen twice; the test must check those itself.
//
// Wrapped handlers run one at a time, and nothing else may write to the database meanwhile. Drive them with
// [Clock.RunFor], which also runs the handlers of a bus sequentially.
func Twice(tb testing.TB, store *mongostore.Store, h mongostore.Handlers, except ...string) mongostore.Handlers {
	tb.Helper()
	backend := admin.ForStore(store)
	r := &repeater{tb: tb, backend: backend, shared: retainSharedState(tb, backend.Database().Name()), except: except}
	deliver := wrapTwice(r, store, h.Outbox, entryHint)
	if deliver != nil {
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			r.shared.delivered.Store(e.EntryID(), e)
			return deliver(ctx, e)
		}
	}
	h.Spawn, h.Timer = wrapTwice(r, store, h.Spawn, spawnHint), wrapTwice(r, store, h.Timer, entryHint)
	return h
}

// EventTwice is [Twice] for a handler that subscribes to an outbox.Bus. A transactional handler is called
// only once, because its writes and its acknowledgement are one transaction.
func EventTwice[T outbox.Payload](tb testing.TB, store *outbox.Store, handle func(context.Context, outbox.Event[T]) error, except ...string) func(context.Context, outbox.Event[T]) error {
	tb.Helper()
	backend := admin.ForOutbox(store)
	r := &repeater{tb: tb, backend: backend, shared: retainSharedState(tb, backend.Database().Name()), except: except}
	return func(ctx context.Context, e outbox.Event[T]) error {
		if mongo.SessionFromContext(ctx) != nil {
			return handle(ctx, e)
		}
		canRepeat := func() (bool, error) { return true, nil }
		return r.deliverTwice(ctx, delivery{"event " + e.ID, eventHint, func(ctx context.Context) error { return handle(ctx, e) }, canRepeat})
	}
}

func wrapTwice[E mongostore.Entry](r *repeater, store *mongostore.Store, handle func(context.Context, E) error, hint string) func(context.Context, E) error {
	if handle == nil {
		return nil
	}
	return func(ctx context.Context, e E) error {
		canRepeat := func() (bool, error) { return isPending(ctx, store, e) }
		return r.deliverTwice(ctx, delivery{e.EntryID(), hint, func(ctx context.Context) error { return handle(ctx, e) }, canRepeat})
	}
}

// isPending reports whether the entry is still pending in its execution.
func isPending(ctx context.Context, store *mongostore.Store, e mongostore.Entry) (bool, error) {
	in, err := store.Inspect(ctx, executionIDOf(e))
	if errors.Is(err, mongostore.ErrNotFound) { // the handler deleted the execution
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(pendingEntries(in), func(pending mongostore.Entry) bool { return pending.EntryID() == e.EntryID() }), nil
}

// repeater calls handlers twice and reports the second call's effects.
type repeater struct {
	tb       testing.TB
	backend  backend
	shared   *sharedState
	except   []string
	reported int
}

// delivery is one handler call for a repeater to repeat.
type delivery struct {
	id, hint  string
	handle    func(ctx context.Context) error
	canRepeat func() (bool, error) // false if the first call acknowledged the entry
}

// redeliver calls the handler again and returns a panic as an error. Otherwise the relay would recover the
// panic and retry, and the test would not notice.
func (d delivery) redeliver(ctx context.Context) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	return d.handle(ctx)
}

// report fails the test. It prints only the first maxReported failures.
func (r *repeater) report(d delivery, problem string) {
	if r.reported++; r.reported <= maxReported {
		r.tb.Errorf("mongostoretest: %s was delivered twice, and the second delivery %s\n%s", d.id, problem, d.hint)
	}
}

// repeatingKey marks the context of a handler that a repeater is running.
type repeatingKey struct{}

func (r *repeater) deliverTwice(ctx context.Context, d delivery) error {
	if ctx.Value(repeatingKey{}) != nil {
		return d.handle(ctx) // a nested call: the outer handler is already repeated and holds the lock
	}
	ctx = context.WithValue(ctx, repeatingKey{}, true)
	r.shared.handlerMu.Lock()
	defer r.shared.handlerMu.Unlock()
	if err := d.handle(ctx); err != nil {
		return err // the relay retries a failed delivery anyway
	}
	if again, err := d.canRepeat(); err != nil || !again {
		return err
	}
	before, err := dumpDatabase(ctx, r.backend)
	if err != nil {
		return err
	}
	if err := d.redeliver(ctx); err != nil {
		r.report(d, "failed: "+err.Error())
		return nil
	}
	after, err := dumpDatabase(ctx, r.backend)
	if err != nil {
		return err
	}
	if diffs := before.differences(after, r.except); len(diffs) > 0 {
		r.report(d, "changed the database:\n  "+strings.Join(diffs, "\n  "))
	}
	return nil
}

// These hints end the failure messages of [Twice] and [EventTwice].
const (
	spawnHint = "Handlers must be idempotent. Create the child with Store.CreateChild, which ignores duplicates."
	entryHint = "Handlers must be idempotent. Pass the entry ID as UpdateOptions.EventID, or acknowledge the entry with Changes.Acks."
	eventHint = "Handlers must be idempotent. Record the event ID in the same write as its effect, or subscribe with SubscribeOptions.Transactional."
)
