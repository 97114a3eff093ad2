// Package notify lets one process wake another. Inserting a document into a small capped collection wakes the tailable cursors on
// it within a millisecond, on any topology.
//
//	leave := notifier.Listen(ctx, grace, func(due float64) { wakeAt(due) }) // in one process
//	notifier.Notify(due)                                                    // in another
//
// Notifications may be lost, so listeners must also poll. Sending never blocks and never returns an error. If the collection is
// unavailable, notifications are dropped.
package notify

import (
	"context"
	"log/slog"
	"math"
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
	pauseAfterRejectedSend      = time.Minute           // how long to stop sending after an authorization error, or if the collection is not capped
	cappedCollectionBytes       = 64 << 10              // fits more than a thousand notifications
	maxPlausibleCappedDocCount  = 10_000                // a higher count means that the collection is not capped
	sendsPerCollectionSizeCheck = 100
)

// neverDue is the due time that means "no work is due". Listeners ignore notifications that carry it.
var neverDue = math.Inf(1)

// Notifier sends and receives notifications. Each notification carries the time at which work becomes due, in
// seconds on the store's clock. A Notifier is safe for concurrent use.
type Notifier struct {
	coll   *mongo.Collection
	logger *slog.Logger

	mu                       sync.Mutex
	unsentDueTime            float64            // earliest due time that awaits sending; neverDue if there is none
	unsentCalls              int                // calls of Notify since the last send
	cancelPausesBetweenSends context.CancelFunc // makes sendLoop stop pausing between notifications
	sendLoopDone             chan struct{}      // closed when sendLoop exits; nil if it is not running
	sendPausedUntil          time.Time
	pacer                    sendPacer
	routing                  sharding.Routing // nil until isSharded has asked the server, which it does only under sustained load
	sentCount                int

	subscribers     map[*subscriber]bool
	stopListening   func(grace time.Duration) // blocks until listenLoop has exited
	listening       atomic.Bool
	logFallbackOnce sync.Once
}

// New returns a Notifier on the collection prefix+Collection. It performs no I/O.
func New(db *mongo.Database, prefix string, logger *slog.Logger) *Notifier {
	coll := db.Collection(prefix+Collection, options.Collection().
		SetWriteConcern(writeconcern.W1()).SetReadConcern(readconcern.Local()).SetReadPreference(readpref.Primary()))
	return &Notifier{coll: coll, logger: logger, unsentDueTime: neverDue, subscribers: map[*subscriber]bool{}}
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
	_, err := n.coll.Clone(options.Collection().SetWriteConcern(writeconcern.Majority())).InsertOne(ctx, notificationDoc(0))
	return err
}

func (n *Notifier) createCappedCollection(ctx context.Context) error {
	return n.coll.Database().CreateCollection(ctx, n.coll.Name(), options.CreateCollection().SetCapped(true).SetSizeInBytes(cappedCollectionBytes))
}

func notificationDoc(due float64) bson.D { return bson.D{{Key: "due", Value: due}} }

// Notify asynchronously notifies other processes that work is due at the given time. Calls that arrive while
// the Notifier sends or pauses are coalesced into one notification with the earliest due time. Behind a router,
// the pause grows to maxQuietPeriod under sustained load.
func (n *Notifier) Notify(due float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.notifyLocked(due)
}

// NotifyDuringWrite announces the work of a write that is about to be sent, so that another process can send its claim while
// the write waits for a majority. The claim waits for a majority too, so it succeeds only if the write has become durable.
//
// Call stop when the write has returned. The notification is sent only if the write takes at least earlyNotificationDelay and the
// Notifier is then idle. It can overtake the write, so the caller must still call Notify afterwards.
func (n *Notifier) NotifyDuringWrite(due float64) (stop func()) {
	fired := make(chan struct{})
	timer := time.AfterFunc(earlyNotificationDelay, func() {
		defer close(fired)
		n.mu.Lock()
		defer n.mu.Unlock()
		if n.sendLoopDone == nil && !time.Now().Before(n.pacer.nextSendAt) {
			n.notifyLocked(due)
		}
	})
	return func() {
		if !timer.Stop() {
			<-fired // otherwise a later Flush could miss the notification
		}
	}
}

func (n *Notifier) notifyLocked(due float64) {
	if time.Now().Before(n.sendPausedUntil) {
		return
	}
	n.unsentCalls++
	n.unsentDueTime = min(n.unsentDueTime, due)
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
		due, calls := n.takeUnsent()
		quiet := n.pacer.beginSend(time.Now(), calls, func() bool { return n.isSharded(ctx) })
		err := n.insertNotification(ctx, due, quiet)
		n.pacer.endSend(time.Now(), calls, err)
		if mongox.HasCode(err, mongox.CodeUnauthorized) || n.isCollectionUncapped(ctx) {
			n.pauseSending()
		}
		cancel()
	}
}

func (n *Notifier) takeUnsent() (due float64, calls int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	due = n.unsentDueTime
	calls = n.unsentCalls
	n.unsentDueTime = neverDue
	n.unsentCalls = 0
	return due, calls
}

// shouldSendLoopContinue reports whether a notification is pending. If none is, it marks sendLoop as finished.
func (n *Notifier) shouldSendLoopContinue() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.unsentDueTime != neverDue {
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

func (n *Notifier) pauseSending() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.sendPausedUntil = time.Now().Add(pauseAfterRejectedSend)
	n.unsentDueTime = neverDue
}

// insertNotification inserts a notification only if the collection already contains one. A plain insert would
// recreate a dropped collection without its cap, and the collection would grow forever.
func (n *Notifier) insertNotification(ctx context.Context, due float64, quiet time.Duration) error {
	doc := append(notificationDoc(due), bson.E{Key: "_id", Value: bson.NewObjectID()})
	if quiet > 0 {
		doc = append(doc, bson.E{Key: "quiet_ms", Value: quiet.Milliseconds()})
	}
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	cursor, err := n.coll.Aggregate(ctx, mongo.Pipeline{
		stage("$limit", 1),
		stage("$match", stage("due", stage("$type", "number"))),
		stage("$replaceWith", stage("$literal", doc)),
		stage("$merge", bson.D{{Key: "into", Value: n.coll.Name()}, {Key: "whenMatched", Value: "fail"}}),
	})
	if err != nil {
		return err
	}
	return cursor.Close(ctx)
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
