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
	ringsApart   = 20 * time.Millisecond // between two notifications from one process
	ringPatience = 5 * time.Second       // enough for a new connection and a write on a slow server
	muteFor      = time.Minute           // sending pauses this long after an authorization error or an overflow
	size         = 64 << 10              // fits more than a thousand notifications
	mostRings    = 10_000                // a higher count means that the collection is not capped
	looksApart   = 100                   // notifications sent between two document counts
)

// never is a due time that listeners ignore.
var never = math.Inf(1)

// Notifier sends and receives notifications. Each notification carries the time at which work becomes due, in
// seconds on the store's clock. A Notifier is safe for concurrent use.
type Notifier struct {
	coll   *mongo.Collection
	logger *slog.Logger

	mu    sync.Mutex
	due   float64            // earliest due time not yet sent, or never
	hurry context.CancelFunc // makes sendLoop stop pausing between notifications
	quiet chan struct{}      // closed when sendLoop exits; nil if it is not running
	muted time.Time
	last  time.Time
	rings int

	ears   map[*ear]bool
	deafen func(grace time.Duration) // blocks until listenLoop has exited
	open   atomic.Bool
	said   sync.Once
}

// New returns a Notifier on the collection prefix+Collection. It performs no I/O.
func New(db *mongo.Database, prefix string, logger *slog.Logger) *Notifier {
	coll := db.Collection(prefix+Collection, options.Collection().
		SetWriteConcern(writeconcern.W1()).SetReadConcern(readconcern.Local()).SetReadPreference(readpref.Primary()))
	return &Notifier{coll: coll, logger: logger, due: never, ears: map[*ear]bool{}}
}

// CreateCollection creates the capped collection and inserts one document, because a tailable cursor on an
// empty collection closes immediately. An existing collection with that name is left unchanged.
func (b *Notifier) Make(ctx context.Context) error {
	err := b.create(ctx)
	if err == nil {
		err = b.first(ctx)
	}
	if mongox.HasCode(err, mongox.CodeNamespaceExists) {
		return nil
	}
	return err
}

// insertFirstDocument writes with majority concern: the server records a retryable write in its session, and
// a later transaction in that session would conflict with the record if it read an older snapshot.
func (b *Notifier) first(ctx context.Context) error {
	_, err := b.coll.Clone(options.Collection().SetWriteConcern(writeconcern.Majority())).InsertOne(ctx, ring(0))
	return err
}

func (b *Notifier) create(ctx context.Context) error {
	return b.coll.Database().CreateCollection(ctx, b.coll.Name(), options.CreateCollection().SetCapped(true).SetSizeInBytes(size))
}

func ring(due float64) bson.D { return bson.D{{Key: "due", Value: due}} }

// Notify asynchronously notifies other processes that work is due at the given time. Calls within
// minSendInterval are coalesced into one notification with the earliest due time.
func (b *Notifier) Ring(due float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if time.Now().Before(b.muted) {
		return
	}
	if b.due = min(b.due, due); b.quiet != nil {
		return
	}
	unhurried, hurry := context.WithCancel(context.Background())
	b.hurry, b.quiet = hurry, make(chan struct{})
	go b.keepRinging(unhurried)
}

// sendLoop sends notifications until none is pending. It stops pausing between them once throttle is
// cancelled.
func (b *Notifier) keepRinging(unhurried context.Context) {
	for wanted := true; wanted; wanted = b.isWanted() {
		wait.For(unhurried, time.Until(b.last.Add(ringsApart)))
		ctx, cancel := context.WithTimeout(context.Background(), ringPatience)
		err := b.strike(ctx, b.take())
		b.last = time.Now()
		if mongox.HasCode(err, mongox.CodeUnauthorized) || b.overflows(ctx) {
			b.mute()
		}
		cancel()
	}
}

// takePendingDue returns and clears the due time of the pending notification.
func (b *Notifier) take() (due float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	due, b.due = b.due, never
	return due
}

// continueSending reports whether a notification is pending. If none is, it marks sendLoop as finished.
func (b *Notifier) isWanted() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.due != never {
		return true
	}
	b.hurry()
	close(b.quiet)
	b.quiet = nil
	return false
}

// isOverflowing reports whether the collection has more documents than its cap allows. It counts only once
// per countEvery calls. Copying a database document by document leaves the collection uncapped, so it would
// grow forever.
func (b *Notifier) overflows(ctx context.Context) bool {
	if b.rings++; b.rings%looksApart != 1 {
		return false
	}
	n, err := b.coll.EstimatedDocumentCount(ctx)
	if err != nil || n <= mostRings {
		return false
	}
	b.rings = 0 // count again on the next call
	return true
}

func (b *Notifier) mute() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.muted, b.due = time.Now().Add(muteFor), never
}

// send inserts a notification only if the collection already contains one. A plain insert would recreate a
// dropped collection without its cap, and the collection would grow forever.
func (b *Notifier) strike(ctx context.Context, due float64) error {
	stage := func(name string, value any) bson.D { return bson.D{{Key: name, Value: value}} }
	cursor, err := b.coll.Aggregate(ctx, mongo.Pipeline{
		stage("$limit", 1),
		stage("$match", stage("due", stage("$type", "number"))),
		stage("$replaceWith", stage("$literal", append(ring(due), bson.E{Key: "_id", Value: bson.NewObjectID()}))),
		stage("$merge", bson.D{{Key: "into", Value: b.coll.Name()}, {Key: "whenMatched", Value: "fail"}}),
	})
	if err != nil {
		return err
	}
	return cursor.Close(ctx)
}

// Flush waits until all pending notifications have been sent, or ctx is done.
func (b *Notifier) Idle(ctx context.Context) error {
	b.mu.Lock()
	hurry, quiet := b.hurry, b.quiet
	b.mu.Unlock()
	if quiet == nil {
		return nil
	}
	hurry()
	select {
	case <-quiet:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
