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
	r := &idempotencyChecker{tb: tb, store: backend, dbState: retainSharedTestState(tb, backend.Database().Name()), ignoredFields: except}
	deliver := wrapToDeliverTwice(r, store, h.Outbox, entryIdempotencyAdvice)
	if deliver != nil {
		h.Outbox = func(ctx context.Context, e mongostore.OutboxEntry) error {
			r.dbState.deliveredEvents.Store(e.EntryID(), e)
			return deliver(ctx, e)
		}
	}
	h.Spawn = wrapToDeliverTwice(r, store, h.Spawn, spawnIdempotencyAdvice)
	h.Timer = wrapToDeliverTwice(r, store, h.Timer, entryIdempotencyAdvice)
	return h
}

// EventTwice is like [Twice], but wraps a handler that subscribes to an outbox.Bus. A transactional handler is called only once, because
// its writes and its acknowledgement are committed in one transaction.
func EventTwice[T outbox.Payload](tb testing.TB, store *outbox.Store, handle func(context.Context, outbox.Event[T]) error, except ...string) func(context.Context, outbox.Event[T]) error {
	tb.Helper()
	backend := admin.ForOutbox(store)
	r := &idempotencyChecker{tb: tb, store: backend, dbState: retainSharedTestState(tb, backend.Database().Name()), ignoredFields: except}
	return func(ctx context.Context, e outbox.Event[T]) error {
		if mongo.SessionFromContext(ctx) != nil {
			return handle(ctx, e)
		}
		canRepeat := func() (bool, error) { return true, nil }
		return r.deliverTwice(ctx, handlerCall{"event " + e.ID, eventIdempotencyAdvice, func(ctx context.Context) error { return handle(ctx, e) }, canRepeat})
	}
}

func wrapToDeliverTwice[E mongostore.Entry](checker *idempotencyChecker, store *mongostore.Store, handle func(context.Context, E) error, failureAdvice string) func(context.Context, E) error {
	if handle == nil {
		return nil
	}
	return func(ctx context.Context, e E) error {
		canRepeat := func() (bool, error) { return isEntryPending(ctx, store, e) }
		return checker.deliverTwice(ctx, handlerCall{e.EntryID(), failureAdvice, func(ctx context.Context) error { return handle(ctx, e) }, canRepeat})
	}
}

// isEntryPending reports whether the execution still stores the event, spawn or timer e as undelivered.
func isEntryPending(ctx context.Context, store *mongostore.Store, e mongostore.Entry) (bool, error) {
	inspection, err := store.Inspect(ctx, admin.ExecutionIDOf(e))
	if errors.Is(err, mongostore.ErrNotFound) { // the handler deleted the execution
		return false, nil
	}
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(admin.PendingEntries(inspection), func(p mongostore.Entry) bool { return p.EntryID() == e.EntryID() }), nil
}

// idempotencyChecker calls handlers twice, and fails the test if the second call fails or changes any data.
type idempotencyChecker struct {
	tb            testing.TB
	store         adminStore
	dbState       *sharedTestState
	ignoredFields []string
	failureCount  int
}

// handlerCall is a handler bound to one entry or event, so that it can be called twice.
type handlerCall struct {
	entryLabel, failureAdvice string
	handle                    func(ctx context.Context) error
	canRedeliver              func() (bool, error) // reports whether the entry is still unacknowledged after the first call
}

// redeliver calls the handler a second time, and returns any panic as an error so that the test fails. The
// relay would otherwise recover from the panic and hide it.
func (d handlerCall) redeliver(ctx context.Context) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v", p)
		}
	}()
	return d.handle(ctx)
}

// reportFailure fails the test. Only the first few failures are printed.
func (r *idempotencyChecker) reportFailure(call handlerCall, problem string) {
	r.failureCount++
	if r.failureCount <= maxItemsInFailureOutput {
		r.tb.Errorf("mongostoretest: %s was delivered twice, and the second delivery %s\n%s", call.entryLabel, problem, call.failureAdvice)
	}
}

type insideDeliverTwiceCtxKey struct{}

func (r *idempotencyChecker) deliverTwice(ctx context.Context, call handlerCall) error {
	if ctx.Value(insideDeliverTwiceCtxKey{}) != nil {
		return call.handle(ctx) // the handler is wrapped twice; the outer wrapper holds the lock and repeats the call
	}
	ctx = context.WithValue(ctx, insideDeliverTwiceCtxKey{}, true)
	mu := r.dbState.handlerMu.Load()
	mu.Lock()
	defer mu.Unlock()
	if err := call.handle(ctx); err != nil {
		return err // the relay retries a failed delivery anyway
	}
	if again, err := call.canRedeliver(); err != nil || !again {
		return err
	}
	before, err := dumpDatabase(ctx, r.store)
	if err != nil {
		return err
	}
	if err := call.redeliver(ctx); err != nil {
		r.reportFailure(call, "failed: "+err.Error())
		return nil
	}
	after, err := dumpDatabase(ctx, r.store)
	if err != nil {
		return err
	}
	if diffs := before.describeChangesTo(after, r.ignoredFields); len(diffs) > 0 {
		r.reportFailure(call, "changed the database:\n  "+strings.Join(diffs, "\n  "))
	}
	return nil
}

// The failure messages of [Twice] and [EventTwice] end with one of these suggested fixes.
const (
	spawnIdempotencyAdvice = "Handlers must be idempotent. Create the child with Store.CreateChild, which ignores duplicates."
	entryIdempotencyAdvice = "Handlers must be idempotent. Pass the entry ID as UpdateOptions.EventID, or acknowledge the entry with Changes.Acks."
	eventIdempotencyAdvice = "Handlers must be idempotent. Record the event ID in the same write as its effect, or subscribe with SubscribeOptions.Transactional."
)
