package outbox

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// Only one of the open transactions that publish to a key can commit, and the others would conflict again and again. So a transaction
// waits for its turn: until no other transaction of this Store uses the key.
//
// It waits only while it has neither locks nor a snapshot, so turns cannot deadlock, and it sees the commit that it has waited for.
// If Append sends the transaction's first command, Append waits. Otherwise the try goes ahead, and the transaction waits before the next
// try if this one conflicts. Turns only save tries; the key's counter alone decides the order.

// turnLengthInAppends limits how long a key is kept free for a try that has yet to reach its Append, as a multiple of the time
// that Append took. Without a limit, the slow parts of the callbacks would run one at a time.
const turnLengthInAppends = 4

// keyTurns tracks the keys that open transactions use. It is safe for concurrent use.
type keyTurns struct {
	mu    sync.Mutex
	byKey map[string]*keyUsers // has only keys that are in use
}

type keyUsers struct {
	count   int
	waiting []chan struct{} // oldest first; a channel is closed when its waiter has become a user
}

// use records, without waiting, that the keys are in use until leave is called.
func (t *keyTurns) use(keys []string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range keys {
		t.useLocked(key)
	}
}

func (t *keyTurns) useLocked(key string) {
	if t.byKey == nil {
		t.byKey = map[string]*keyUsers{}
	}
	if t.byKey[key] == nil {
		t.byKey[key] = &keyUsers{}
	}
	t.byKey[key].count++
}

// leave ends one use of each key. The last user of a key passes it to the oldest waiter.
func (t *keyTurns) leave(keys ...string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range keys {
		users := t.byKey[key]
		switch {
		case users.count > 1:
			users.count--
		case len(users.waiting) > 0:
			close(users.waiting[0])
			users.waiting = users.waiting[1:]
		default:
			delete(t.byKey, key)
		}
	}
}

// await makes the caller a user of one of the keys. If any is in use, await waits until that one is passed to the caller, and gives up
// when ctx is done or limit has passed. The caller must call leave, and may do so repeatedly.
func (t *keyTurns) await(ctx context.Context, keys []string, limit time.Duration) (leave func()) {
	key, turn := t.useOrEnqueue(keys)
	if turn != nil {
		select {
		case <-turn:
		case <-ctx.Done():
		case <-time.After(limit):
		}
		if t.dequeue(key, turn) {
			return func() {}
		}
	}
	return sync.OnceFunc(func() { t.leave(key) })
}

// useOrEnqueue adds a waiter to the first of the keys that is in use. If there is none, it uses the first key, and turn is nil.
func (t *keyTurns) useOrEnqueue(keys []string) (key string, turn chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, key := range keys {
		users := t.byKey[key]
		if users != nil {
			turn = make(chan struct{})
			users.waiting = append(users.waiting, turn)
			return key, turn
		}
	}
	t.useLocked(keys[0])
	return keys[0], nil
}

// dequeue removes a waiter. It returns false if the key has already been passed to that waiter.
func (t *keyTurns) dequeue(key string, turn chan struct{}) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	users := t.byKey[key] // in use, by another transaction or by this waiter
	i := slices.Index(users.waiting, turn)
	if i >= 0 {
		users.waiting = slices.Delete(users.waiting, i, i+1)
	}
	return i >= 0
}

// txnTurns holds the keys and turns of one transaction, across its tries.
type txnTurns struct {
	leaves   []func()        // end the current try's use of its keys
	conflict *appendConflict // set if the current try has conflicted in an Append that could not wait
	waited   time.Duration   // how long Append has waited in all tries
}

// appendConflict describes an Append that has failed with a write conflict.
type appendConflict struct {
	turns *keyTurns // of the Store that appended, which need not be the one that began the transaction
	keys  []string
	took  time.Duration
}

func (t *txnTurns) leaveAll() {
	for _, leave := range t.leaves {
		leave()
	}
	t.leaves = nil
}

// awaitTurnForNextTry waits for the turn on a key that the last try has conflicted on, if there is one.
func (r *txnRetries) awaitTurnForNextTry(ctx context.Context) {
	c := r.turns.conflict
	if c == nil {
		return
	}
	leave := c.turns.await(ctx, c.keys, r.maxWaitForTurn(ctx))
	time.AfterFunc(min(turnLengthInAppends*c.took, maxContendedTry), leave)
	r.turns.leaves = append(r.turns.leaves, leave)
	r.turns.conflict = nil
}

// maxWaitForTurn keeps a slow transaction from holding up the others for long. They must still notice a lasting conflict, and have
// time for a try before their deadlines.
func (r *txnRetries) maxWaitForTurn(ctx context.Context) time.Duration {
	limit := lastingConflictThreshold
	if r.holdsWorker && !r.firstFailedAt.IsZero() {
		limit -= r.store.now().Sub(r.firstFailedAt)
	}
	deadline, ok := ctx.Deadline()
	if ok {
		limit = min(limit, time.Until(deadline)/4)
	}
	return limit
}

// useKeys marks the keys of entries as used until the try in ctx ends, and first waits for a turn if that is safe. Call onError if
// appending the entries fails.
//
// It ignores a transaction that the application began with the driver, because nothing reports the end of that one.
func (s *Store) useKeys(ctx context.Context, entries []encodedMessage) (onError func(error)) {
	txn, _ := ctx.Value(txnAttemptContextKey{}).(*txnAttempt)
	keys := mapSlice(entries, func(e encodedMessage) string { return e.orderingKey })
	keys = slices.DeleteFunc(keys, func(key string) bool { return key == "" })
	if txn == nil || txn.session != mongo.SessionFromContext(ctx) || len(keys) == 0 {
		return func(error) {}
	}
	turns := &txn.retries.turns
	began := time.Now()
	isFirstCommand := mongox.IsStarting(txn.session)
	if isFirstCommand {
		turns.leaves = append(turns.leaves, s.keyTurns.await(ctx, keys, txn.retries.maxWaitForTurn(ctx)))
		turns.waited += time.Since(began)
	}
	s.keyTurns.use(keys)
	turns.leaves = append(turns.leaves, func() { s.keyTurns.leave(keys...) })
	return func(err error) {
		if !isWriteConflict(err) {
			return
		}
		turns.leaveAll() // the server has aborted the transaction, so others need not wait for the callback to return
		if !isFirstCommand {
			turns.conflict = &appendConflict{turns: &s.keyTurns, keys: keys, took: time.Since(began)}
		}
	}
}
