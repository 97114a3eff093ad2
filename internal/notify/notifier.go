// Package notify lets one process wake another. A document that is put into a small capped
// collection ends the wait of a tailable cursor, on any server and within a millisecond. It is a
// hint only: whoever listens must also look by himself from time to time. A ring never fails for
// its caller and never holds him up, and where the collection cannot be had nothing rings.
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

// Collection is the name of the collection, behind the prefix of a store.
const Collection = "bell"

const (
	ringsApart   = 20 * time.Millisecond // two rings of one process, at least
	ringPatience = 5 * time.Second       // for one ring: a new connection and a write, on a slow server
	muteFor      = time.Minute           // after the server has refused a ring, or has too many
	size         = 64 << 10              // bytes of the collection: more than a thousand rings
	mostRings    = 10_000                // are never in there
	looksApart   = 100                   // rings between two looks at how many are
)

// never is due in a ring that is for nobody.
var never = math.Inf(1)

// Notifier rings, and hears others ring. It is safe for concurrent use. Each ring says from when on
// something is due, in the seconds of the store's clock.
type Notifier struct {
	coll   *mongo.Collection
	logger *slog.Logger

	mu    sync.Mutex
	due   float64            // of the next ring; never: nobody wants one
	hurry context.CancelFunc // ends the pauses between them
	quiet chan struct{}      // closed when there are none; nil: there are none
	muted time.Time          // until when nothing rings
	last  time.Time          // when it rang last
	rings int                // how often it has rung

	ears   map[*ear]bool
	deafen func(grace time.Duration) // ends listening, and waits for that
	open   atomic.Bool
	said   sync.Once
}

// New makes a Bell without network work, on the collection with that prefix.
func New(db *mongo.Database, prefix string, logger *slog.Logger) *Notifier {
	coll := db.Collection(prefix+Collection, options.Collection().
		SetWriteConcern(writeconcern.W1()).SetReadConcern(readconcern.Local()).SetReadPreference(readpref.Primary()))
	return &Notifier{coll: coll, logger: logger, due: never, ears: map[*ear]bool{}}
}

// Make makes the collection if it is not there, with a document in it: a cursor on an empty one
// ends at once. Another collection of that name is left alone.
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

// first puts the first document in. A majority must have it: the server remembers a repeatable write
// with its session, and a transaction that reads an older state, in that same session, conflicts with it.
func (b *Notifier) first(ctx context.Context) error {
	_, err := b.coll.Clone(options.Collection().SetWriteConcern(writeconcern.Majority())).InsertOne(ctx, ring(0))
	return err
}

func (b *Notifier) create(ctx context.Context) error {
	return b.coll.Database().CreateCollection(ctx, b.coll.Name(), options.CreateCollection().SetCapped(true).SetSizeInBytes(size))
}

func ring(due float64) bson.D { return bson.D{{Key: "due", Value: due}} }

// Ring tells others that something is due at a time. It does not wait for that: what comes within
// some milliseconds is one ring, for the earliest.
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

// keepRinging rings until nobody wants that any more.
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

// take gives the time of the next ring.
func (b *Notifier) take() (due float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	due, b.due = b.due, never
	return due
}

// isWanted reports whether there is something to ring for. Else the rings have ended.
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

// overflows reports, now and then, that there are more rings than the collection can hold if it is capped.
// Who copies a database document by document leaves one that is not, and that would grow for ever.
func (b *Notifier) overflows(ctx context.Context) bool {
	if b.rings++; b.rings%looksApart != 1 {
		return false
	}
	n, err := b.coll.EstimatedDocumentCount(ctx)
	if err != nil || n <= mostRings {
		return false
	}
	b.rings = 0 // the next one looks again
	return true
}

func (b *Notifier) mute() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.muted, b.due = time.Now().Add(muteFor), never
}

// strike puts a document into the collection if one of ours is there already. An insert would make
// a collection that is missing, for ever growing, in a database that was just dropped.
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

// Idle waits until all has rung, or ctx ends.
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
