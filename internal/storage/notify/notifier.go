// Package notify lets one process wake another. Inserting a document into a small capped collection wakes the tailable cursors on
// it within a millisecond, on any topology.
//
//	leave := notifier.Listen(ctx, grace, func(due float64, _ Commit) { wakeAt(due) }) // in one process
//	notifier.Notify(due)                                                              // in another
//
// A change stream would be slower, and does not work on a standalone server.
//
// Notifications may be lost, so listeners must also poll. Sending never blocks and never returns an error. If the collection is
// unavailable, notifications are dropped.
package notify

import (
	"cmp"
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
	"github.com/execstore/mongostore/internal/base/wait"
)

// Collection is the name of the notification collection, without the store's prefix.
const Collection = "bell"

const (
	busySendInterval            = 20 * time.Millisecond // pause after a notification that has combined several calls
	idleSendInterval            = time.Millisecond      // pause after any other notification
	earlyNotificationDelay      = time.Millisecond      // by then, the primary has usually applied a write
	sendTimeout                 = 5 * time.Second       // enough for a new connection and a write on a slow server
	pauseAfterRejectedSend      = time.Minute           // applies after an authorization error, or if the collection is not capped
	cappedCollectionBytes       = 64 << 10              // fits hundreds of notifications
	maxPlausibleCappedDocCount  = 10_000                // a higher count means that the collection is not capped
	sendsPerCollectionSizeCheck = 100
)

// Notifier sends and receives notifications. Each notification carries the time at which work becomes due, in
// seconds on the store's clock. A Notifier is safe for concurrent use.
type Notifier struct {
	coll   *mongo.Collection
	logger *slog.Logger

	mu                       sync.Mutex
	unsent                   notification
	cancelPausesBetweenSends context.CancelFunc // makes sendLoop stop pausing between notifications
	sendLoopDone             chan struct{}      // closed when sendLoop exits; nil if it is not running
	sendPausedUntil          time.Time
	pacer                    sendPacer
	routing                  sharding.Routing // nil until isSharded has asked the server, which it does only under sustained load
	sentCount                int

	subscribers     map[*subscriber]bool
	stopListening   func(grace time.Duration) // blocks until listenLoop has exited
	listening       atomic.Bool
	isInQuietPeriod atomic.Bool
	logFallbackOnce sync.Once
	watchers        watchers
	lingering       lingeringListener
}

// New returns a Notifier on the collection prefix+Collection. It performs no I/O.
func New(db *mongo.Database, prefix string, logger *slog.Logger) *Notifier {
	coll := db.Collection(prefix+Collection, options.Collection().
		SetWriteConcern(writeconcern.W1()).SetReadConcern(readconcern.Local()).SetReadPreference(readpref.Primary()))
	n := &Notifier{coll: coll, logger: logger, unsent: emptyNotification(), subscribers: map[*subscriber]bool{}}
	n.watchers.byHash = map[uint32]map[*watcher]bool{}
	return n
}

// CreateCollection creates the capped collection and inserts one document, because a tailable cursor on an
// empty collection closes immediately. An existing collection with that name is left unchanged.
func (n *Notifier) CreateCollection(ctx context.Context) error {
	err := n.createCappedCollection(ctx)
	if err == nil {
		err = n.ensureCollectionNotEmpty(ctx)
	}
	if mongox.HasCode(err, mongox.CodeNamespaceExists) {
		return nil
	}
	return err
}

// ensureCollectionNotEmpty inserts a document, because a tailable cursor on an empty collection closes at once.
func (n *Notifier) ensureCollectionNotEmpty(ctx context.Context) error {
	// Wait for a majority, to spare a later transaction a write conflict. As a retryable write, the insert also updates its session's
	// entry in config.transactions. The driver may reuse that session for a transaction, which writes the same entry. If the insert
	// were not yet majority-committed, the transaction's snapshot could be older than the insert, and the two writes would conflict.
	_, err := n.coll.Clone(options.Collection().SetWriteConcern(writeconcern.Majority())).InsertOne(ctx, new(notification).marshal())
	return err
}

func (n *Notifier) createCappedCollection(ctx context.Context) error {
	opts := options.CreateCollection().SetCapped(true).SetSizeInBytes(cappedCollectionBytes)
	return n.coll.Database().CreateCollection(ctx, n.coll.Name(), opts)
}

// Notify asynchronously notifies other processes that work is due at the given time. Calls that arrive while
// the Notifier sends or pauses are coalesced into one notification with the earliest due time. Behind a router,
// the pause grows to maxQuietPeriod under sustained load.
func (n *Notifier) Notify(due float64) { n.NotifyOfCommit(due, Commit{}) }

// NotifyOfCommit is like Notify, and names the commit unless the notification combines several.
func (n *Notifier) NotifyOfCommit(due float64, commit Commit) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.enqueueLocked(func(m *notification) { m.addWork(due, commit) })
}

// FlushJournalSoon makes the primary flush its journal in a moment, by sending a notification that needs that.
func (n *Notifier) FlushJournalSoon() {
	n.mu.Lock()
	defer n.mu.Unlock()
	soon := time.Now().Add(earlyNotificationDelay)
	if n.sendLoopDone == nil && n.pacer.nextSendAt.Before(soon) {
		n.pacer.nextSendAt = soon
	}
	n.enqueueLocked(func(m *notification) { m.isJournaled = true })
}

// NotifyDuringWrite announces the work of a write that is about to be sent, so that another process can send its claim while
// the write waits for a majority. The claim waits for a majority too, so it succeeds only if the write has become durable.
//
// Call stop when the write has returned. The notification is sent only if the write takes at least earlyNotificationDelay and the
// Notifier is then idle. It can overtake the write, so the caller must still call Notify afterwards.
func (n *Notifier) NotifyDuringWrite(due float64, commit Commit) (stop func()) {
	commit.IsInFlight = commit.ExecutionID != ""
	fired := make(chan struct{})
	timer := time.AfterFunc(earlyNotificationDelay, func() {
		defer close(fired)
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.sendLoopDone == nil && !time.Now().Before(n.pacer.nextSendAt) {
			n.enqueueLocked(func(m *notification) { m.addWork(due, commit) })
		}
	})
	return func() {
		if !timer.Stop() {
			<-fired // otherwise a later Flush could miss the notification
		}
	}
}

func (n *Notifier) enqueueLocked(add func(*notification)) {
	if time.Now().Before(n.sendPausedUntil) {
		return
	}
	add(&n.unsent)
	if n.sendLoopDone != nil {
		return
	}
	throttle, stopThrottle := context.WithCancel(context.Background())
	n.cancelPausesBetweenSends = stopThrottle
	n.sendLoopDone = make(chan struct{})
	go n.sendLoop(throttle)
}

// sendLoop sends pending notifications, as far apart as the pacer says. Cancelling throttle removes the pauses.
func (n *Notifier) sendLoop(throttle context.Context) {
	for pending := true; pending; pending = n.shouldSendLoopContinue() {
		wait.For(throttle, time.Until(n.pacer.nextSendAt))
		ctx, cancel := context.WithTimeout(context.Background(), sendTimeout)
		m := n.takeUnsent()
		m.quiet = n.pacer.beginSend(time.Now(), m.calls(), func() bool { return n.isSharded(ctx) })
		err := n.insertNotification(ctx, m)
		n.pacer.endSend(time.Now(), m.calls(), err)
		if mongox.HasCode(err, mongox.CodeUnauthorized) || n.isCollectionUncapped(ctx) {
			n.pauseSending()
		}
		cancel()
	}
}

func (n *Notifier) takeUnsent() notification {
	n.mu.Lock()
	defer n.mu.Unlock()
	m := n.unsent
	n.unsent = emptyNotification()
	return m
}

// shouldSendLoopContinue reports whether a notification is pending. If none is, it marks sendLoop as finished.
func (n *Notifier) shouldSendLoopContinue() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if !n.unsent.isEmpty() {
		return true
	}
	n.cancelPausesBetweenSends()
	close(n.sendLoopDone)
	n.sendLoopDone = nil
	return false
}

// isCollectionUncapped reports whether the notification collection holds more documents than its cap allows. That happens if the
// database was copied document by document, which loses the cap, and further notifications would then grow the collection forever.
// To save commands, most calls return false without checking.
func (n *Notifier) isCollectionUncapped(ctx context.Context) bool {
	n.sentCount++
	if n.sentCount%sendsPerCollectionSizeCheck != 1 {
		return false
	}
	count, err := n.coll.EstimatedDocumentCount(ctx)
	if err != nil || count <= maxPlausibleCappedDocCount {
		return false
	}
	n.sentCount = 0 // makes the next call count the collection's documents again, instead of skipping the check
	return true
}

func (n *Notifier) maySend() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return !time.Now().Before(n.sendPausedUntil)
}

func (n *Notifier) pauseSending() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.sendPausedUntil = time.Now().Add(pauseAfterRejectedSend)
	n.unsent = emptyNotification()
}

// insertNotification inserts a notification only if the collection already contains one. A plain insert would
// recreate a dropped collection without its cap, and the collection would grow forever.
func (n *Notifier) insertNotification(ctx context.Context, m notification) error {
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	coll := n.coll
	if m.isJournaled {
		coll = coll.Clone(options.Collection().SetWriteConcern(&writeconcern.WriteConcern{W: 1, Journal: new(true)}))
	}
	cursor, err := coll.Aggregate(ctx, mongo.Pipeline{
		stage("$limit", 1),
		stage("$match", stage("due", stage("$type", "number"))),
		stage("$replaceWith", stage("$literal", m.marshal())),
		stage("$merge", bson.D{{Key: "into", Value: n.coll.Name()}, {Key: "whenMatched", Value: "fail"}}),
	})
	if err != nil {
		return err
	}
	return cursor.Close(ctx)
}

// Forget removes the IDs of the executions from the stored notifications. It scans the collection, whose size is capped.
func (n *Notifier) Forget(ctx context.Context, ids []string) error {
	_, err := n.coll.UpdateMany(ctx, rawbson.Op("execution", rawbson.Op("$in", ids)), rawbson.Op("$unset", rawbson.Op("execution", "")))
	return err
}

// Close ends KeepListening, and then calls Flush.
func (n *Notifier) Close(ctx context.Context) error {
	return cmp.Or(n.lingering.close(ctx), n.Flush(ctx))
}

// Flush waits until all pending notifications have been sent, or ctx is done.
func (n *Notifier) Flush(ctx context.Context) error {
	n.mu.Lock()
	stopThrottle := n.cancelPausesBetweenSends
	sendDone := n.sendLoopDone
	n.mu.Unlock()
	if sendDone == nil {
		return nil
	}
	stopThrottle()
	select {
	case <-sendDone:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
