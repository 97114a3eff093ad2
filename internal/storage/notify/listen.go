package notify

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

const (
	maxGetMoreWait       = 20 * time.Second       // how long one getMore waits for a notification
	commandTimeout       = 10 * time.Second       // limits each command; a getMore gets maxGetMoreWait in addition
	busyReadInterval     = 10 * time.Millisecond  // pause after a batch of several notifications, so that a burst is read at once
	idleReadInterval     = time.Millisecond       // pause after a single notification
	initialReopenBackoff = 100 * time.Millisecond // pause before reopening the cursor; doubles while cursors keep failing
	maxReopenBackoff     = time.Minute
	maxCursorCloseWait   = 10 * time.Second      // how long the last listener waits for the cursor to close
	initialCloseBackoff  = 20 * time.Millisecond // pause before retrying a command that closes the cursor
	maxCloseBackoff      = time.Second
)

// subscriber is one call of Listen, or all callers of KeepListening.
type subscriber struct {
	onNotify      func(due float64, commit Commit)
	isForWatchers bool
}

// Listen calls onNotify with the due time of each notification, until ctx is done or the returned function, leave, is called. It also
// passes the time 0 whenever listening starts or is interrupted, because notifications may have been missed, and repeatedly during a
// busy sender's quiet period (see backoff.go). onNotify must not block.
//
// All listeners share one cursor. The last listener's call to leave waits for that cursor to close, for at
// most the shorter of grace and maxCursorCloseWait.
func (n *Notifier) Listen(ctx context.Context, grace time.Duration, onNotify func(due float64, commit Commit)) (leave func()) {
	return n.subscribe(ctx, grace, &subscriber{onNotify: onNotify})
}

func (n *Notifier) subscribe(ctx context.Context, grace time.Duration, e *subscriber) (leave func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.subscribers[e] = true
	if len(n.subscribers) == 1 {
		n.listening.Store(false)
		n.stopListening = n.startListening()
	}
	once := sync.OnceFunc(func() { n.unsubscribe(e, min(grace, maxCursorCloseWait)) })
	stop := context.AfterFunc(ctx, once)
	return func() { stop(); once() }
}

func (n *Notifier) startListening() (stop func(grace time.Duration)) {
	graceCtx, abandon := context.WithCancel(context.Background())
	ctx, cancel := context.WithCancel(graceCtx)
	ended := make(chan struct{})
	go func() { defer close(ended); n.listenLoop(ctx, graceCtx) }()
	return func(grace time.Duration) {
		defer abandon()
		defer time.AfterFunc(grace, abandon).Stop()
		cancel()
		<-ended
	}
}

func (n *Notifier) unsubscribe(sub *subscriber, grace time.Duration) {
	if !sub.isForWatchers { // after its relays have stopped, a program may disconnect the client, which would leave the cursor open
		n.lingering.takeIdleSubscription()()
	}
	n.mu.Lock()
	stop := func(time.Duration) {}
	delete(n.subscribers, sub)
	if len(n.subscribers) == 0 {
		n.listening.Store(false)
		stop = n.stopListening
	}
	n.mu.Unlock()
	stop(grace)
}

func (n *Notifier) servesOnlyWatchers() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	for sub := range n.subscribers {
		if !sub.isForWatchers {
			return false
		}
	}
	return true
}

// IsListening reports whether notifications are being received, in which case callers may poll less often.
func (n *Notifier) IsListening() bool { return n.listening.Load() }

func (n *Notifier) notifySubscribers(due float64, commit Commit) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for e := range n.subscribers {
		e.onNotify(due, commit)
	}
}

// listenLoop tails the collection until ctx is done, and reopens failed cursors with exponential backoff.
// Without the backoff, a server that returns from an outage would get a storm of requests.
func (n *Notifier) listenLoop(ctx, graceCtx context.Context) {
	for backoff := initialReopenBackoff; ; backoff = min(2*backoff, maxReopenBackoff) {
		opened := time.Now()
		err := n.tailCollection(ctx, graceCtx)
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, errCollectionEmpty) {
			err = n.initCollection(ctx)
		}
		if err != nil {
			n.logPollingFallback(err)
		}
		if time.Since(opened) > commandTimeout {
			backoff = initialReopenBackoff
		}
		if !wait.For(ctx, backoff) {
			return
		}
	}
}

// logPollingFallback logs, once per Notifier, why notifications cannot be received.
func (n *Notifier) logPollingFallback(err error) {
	n.logFallbackOnce.Do(func() {
		n.logger.Info("mongostore: cannot receive notifications from other processes, falling back to polling", "collection", n.coll.Name(), "error", err)
	})
}

var errCollectionEmpty = errors.New("notification collection is empty or missing: call Setup")

// tailCollection passes notifications to the subscribers until the cursor closes or ctx is done. Commands use
// the longer-lived graceCtx, because cancelling a command would leave its cursor open on the server.
func (n *Notifier) tailCollection(ctx, graceCtx context.Context) error {
	cursor, err := n.openCursor(graceCtx)
	if err != nil {
		return err
	}
	defer n.closeCursor(graceCtx, cursor)
	if cursor.ID() == 0 {
		return errCollectionEmpty
	}
	release, err := reserveListenerConnection(listenerGroup{n.coll.Database().Client(), n.servesOnlyWatchers()}, cursor)
	if err != nil {
		return err
	}
	defer release()
	cursorID := cursor.ID()
	defer context.AfterFunc(ctx, func() { n.unblockCursor(graceCtx, cursorID) })()
	defer n.markListeningInterrupted(ctx)
	n.setListening(true)
	var batch []notification
	for ctx.Err() == nil {
		switch {
		case awaitNotification(graceCtx, cursor):
			batch = append(batch, parseNotification(cursor.Current))
			if cursor.RemainingBatchLength() == 0 {
				n.passOnAndPause(ctx, batch)
				batch = nil
			}
		case cursor.Err() != nil:
			return cursor.Err()
		case cursor.ID() == 0:
			return errCollectionEmpty
		}
	}
	return nil
}

// passOnAndPause passes a batch of notifications to the subscribers and watchers, and waits until the next batch may be read. If the batch
// has the work of several commits, it withholds their names, because one search then serves them all.
func (n *Notifier) passOnAndPause(ctx context.Context, batch []notification) {
	all := emptyNotification()
	changes := 0
	for _, m := range batch {
		if m.due != neverDue {
			all.addWork(m.due, m.commit)
		}
		if len(m.topics) > 0 {
			changes++
		}
		for _, hash := range m.topics {
			n.watchers.wake(hash)
		}
		all.quiet = max(all.quiet, m.quiet)
	}
	if all.workCalls == 1 {
		n.notifySubscribers(all.due, all.commit)
	}
	for _, m := range batch {
		if m.due != neverDue && all.workCalls > 1 {
			n.notifySubscribers(m.due, Commit{})
		}
	}
	n.pauseBetweenReads(ctx, max(all.workCalls, changes), all.quiet)
}

// setListening also wakes the subscribers and watchers, which may have missed notifications.
func (n *Notifier) setListening(isListening bool) {
	n.listening.Store(isListening)
	n.notifySubscribers(0, Commit{})
	n.watchers.wakeAll()
}

// awaitNotification sends at most one getMore and reports whether a notification arrived. It sets its own
// deadline, because the client's Timeout option could cut the getMore short.
func awaitNotification(ctx context.Context, cursor *mongo.Cursor) bool {
	ctx, cancel := context.WithTimeout(ctx, maxGetMoreWait+commandTimeout)
	defer cancel()
	return cursor.TryNext(ctx)
}

func (n *Notifier) openCursor(ctx context.Context) (*mongo.Cursor, error) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	return n.coll.Find(ctx, bson.D{}, options.Find().SetCursorType(options.TailableAwait).SetMaxAwaitTime(maxGetMoreWait))
}

// markListeningInterrupted clears the listening flag and wakes the subscribers, so that they poll instead.
func (n *Notifier) markListeningInterrupted(ctx context.Context) {
	if ctx.Err() != nil { // listening was stopped on purpose, and a newer listenLoop may now own the listening flag
		return
	}
	n.setListening(false)
}

// unblockCursor sends a dummy notification to end the server's wait for new documents (getMore). The server
// would otherwise keep waiting, even after the client disconnects or the cursor is killed.
//
// If the user may not send, it kills the cursor, which would otherwise stay open after the getMore has been abandoned.
func (n *Notifier) unblockCursor(ctx context.Context, id int64) {
	retryWithBackoff(ctx, func() error {
		err := n.insertNotification(ctx, emptyNotification())
		if mongox.HasCode(err, mongox.CodeUnauthorized) {
			n.pauseSending()
			return n.killCursor(ctx, id)
		}
		return err
	})
}

// retryWithBackoff calls send until it succeeds or ctx is done.
func retryWithBackoff(ctx context.Context, send func() error) {
	for backoff := initialCloseBackoff; send() != nil && wait.For(ctx, backoff); {
		backoff = min(2*backoff, maxCloseBackoff)
	}
}

// closeCursor closes a cursor on the server. It retries until ctx is done, because all pooled connections may
// be in use. A cursor that stays open expires on the server after some minutes.
func (n *Notifier) closeCursor(ctx context.Context, cursor *mongo.Cursor) {
	id := cursor.ID()
	if runWithTimeout(ctx, cursor.Close) != nil && ctx.Err() == nil {
		retryWithBackoff(ctx, func() error {
			return runWithTimeout(ctx, func(ctx context.Context) error { return n.killCursor(ctx, id) })
		})
	}
}

func (n *Notifier) killCursor(ctx context.Context, id int64) error {
	return n.coll.Database().RunCommand(ctx, bson.D{{Key: "killCursors", Value: n.coll.Name()}, {Key: "cursors", Value: bson.A{id}}}).Err()
}

// runWithTimeout limits one command to commandTimeout, because a connection can die silently.
func runWithTimeout(ctx context.Context, command func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	return command(ctx)
}

// initCollection creates the capped collection if necessary. It always inserts a document, because an empty
// collection cannot be tailed, and the collection's creator may have crashed before inserting one.
func (n *Notifier) initCollection(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	err := n.createCappedCollection(ctx)
	if err == nil || mongox.HasCode(err, mongox.CodeNamespaceExists) {
		err = n.ensureCollectionNotEmpty(ctx)
	}
	return err
}
