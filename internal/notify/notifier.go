// Package notify lets one process wake another. Inserting a document into a small capped collection wakes the
// tailable cursors on it within a millisecond, on any topology.
//
// Notifications are only hints, so listeners must also poll. Sending never blocks and never returns an error.
// If the collection is unavailable, notifications are dropped.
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

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

// Collection is the name of the notification collection, without the store's prefix.
const Collection = "bell"

const (
	minSendInterval = 20 * time.Millisecond // between two notifications from one process
	sendTimeout     = 5 * time.Second       // enough for a new connection and a write on a slow server
	muteDuration    = time.Minute           // sending pauses this long after an authorization error or an overflow
	collectionBytes = 64 << 10              // fits more than a thousand notifications
	maxDocuments    = 10_000                // a higher count means that the collection is not capped
	countEvery      = 100                   // notifications sent between two document counts
)

// never is a due time that listeners ignore.
var never = math.Inf(1)

// Notifier sends and receives notifications. Each notification carries the time at which work becomes due, in
// seconds on the store's clock. A Notifier is safe for concurrent use.
type Notifier struct {
	coll   *mongo.Collection
	logger *slog.Logger

	mu           sync.Mutex
	pendingDue   float64            // earliest due time not yet sent, or never
	stopThrottle context.CancelFunc // makes sendLoop stop pausing between notifications
	sendDone     chan struct{}      // closed when sendLoop exits; nil if it is not running
	mutedUntil   time.Time
	lastSent     time.Time
	sentCount    int

	subscribers     map[*subscriber]bool
	stopListening   func(grace time.Duration) // blocks until listenLoop has exited
	listening       atomic.Bool
	logFallbackOnce sync.Once
}

// New returns a Notifier on the collection prefix+Collection. It performs no I/O.
func New(db *mongo.Database, prefix string, logger *slog.Logger) *Notifier {
	coll := db.Collection(prefix+Collection, options.Collection().
		SetWriteConcern(writeconcern.W1()).SetReadConcern(readconcern.Local()).SetReadPreference(readpref.Primary()))
	return &Notifier{coll: coll, logger: logger, pendingDue: never, subscribers: map[*subscriber]bool{}}
}

// CreateCollection creates the capped collection and inserts one document, because a tailable cursor on an
// empty collection closes immediately. An existing collection with that name is left unchanged.
func (n *Notifier) CreateCollection(ctx context.Context) error {
	err := n.createCapped(ctx)
	if err == nil {
		err = n.insertFirstDocument(ctx)
	}
	if mongox.HasCode(err, mongox.CodeNamespaceExists) {
		return nil
	}
	return err
}

// insertFirstDocument writes with majority concern: the server records a retryable write in its session, and
// a later transaction in that session would conflict with the record if it read an older snapshot.
func (n *Notifier) insertFirstDocument(ctx context.Context) error {
	_, err := n.coll.Clone(options.Collection().SetWriteConcern(writeconcern.Majority())).InsertOne(ctx, notificationDoc(0))
	return err
}

func (n *Notifier) createCapped(ctx context.Context) error {
	return n.coll.Database().CreateCollection(ctx, n.coll.Name(), options.CreateCollection().SetCapped(true).SetSizeInBytes(collectionBytes))
}

func notificationDoc(due float64) bson.D { return bson.D{{Key: "due", Value: due}} }

// Notify asynchronously notifies other processes that work is due at the given time. Calls within
// minSendInterval are coalesced into one notification with the earliest due time.
func (n *Notifier) Notify(due float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if time.Now().Before(n.mutedUntil) {
		return
	}
	if n.pendingDue = min(n.pendingDue, due); n.sendDone != nil {
		return
	}
	throttle, stopThrottle := context.WithCancel(context.Background())
	n.stopThrottle, n.sendDone = stopThrottle, make(chan struct{})
	go n.sendLoop(throttle)
}

// sendLoop sends notifications until none is pending. It stops pausing between them once throttle is
// cancelled.
func (n *Notifier) sendLoop(throttle context.Context) {
	for pending := true; pending; pending = n.continueSending() {
		wait.For(throttle, time.Until(n.lastSent.Add(minSendInterval)))
		ctx, cancel := context.WithTimeout(context.Background(), sendTimeout)
		err := n.send(ctx, n.takePendingDue())
		n.lastSent = time.Now()
		if mongox.HasCode(err, mongox.CodeUnauthorized) || n.isOverflowing(ctx) {
			n.pauseSending()
		}
		cancel()
	}
}

// takePendingDue returns and clears the due time of the pending notification.
func (n *Notifier) takePendingDue() (due float64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	due, n.pendingDue = n.pendingDue, never
	return due
}

// continueSending reports whether a notification is pending. If none is, it marks sendLoop as finished.
func (n *Notifier) continueSending() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.pendingDue != never {
		return true
	}
	n.stopThrottle()
	close(n.sendDone)
	n.sendDone = nil
	return false
}

// isOverflowing reports whether the collection has more documents than its cap allows. It counts only once
// per countEvery calls. Copying a database document by document leaves the collection uncapped, so it would
// grow forever.
func (n *Notifier) isOverflowing(ctx context.Context) bool {
	if n.sentCount++; n.sentCount%countEvery != 1 {
		return false
	}
	count, err := n.coll.EstimatedDocumentCount(ctx)
	if err != nil || count <= maxDocuments {
		return false
	}
	n.sentCount = 0 // count again on the next call
	return true
}

func (n *Notifier) pauseSending() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.mutedUntil, n.pendingDue = time.Now().Add(muteDuration), never
}

// send inserts a notification only if the collection already contains one. A plain insert would recreate a
// dropped collection without its cap, and the collection would grow forever.
func (n *Notifier) send(ctx context.Context, due float64) error {
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	cursor, err := n.coll.Aggregate(ctx, mongo.Pipeline{
		stage("$limit", 1),
		stage("$match", stage("due", stage("$type", "number"))),
		stage("$replaceWith", stage("$literal", append(notificationDoc(due), bson.E{Key: "_id", Value: bson.NewObjectID()}))),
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
	stopThrottle, sendDone := n.stopThrottle, n.sendDone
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
