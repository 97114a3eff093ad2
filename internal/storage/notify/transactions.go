package notify

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

// The driver does not tell a library when the application's transaction ends. So the process that has written a document in such a
// transaction reads that document until the write is visible, and only then announces it.

const (
	minVisibilityDelay = 4 * time.Millisecond // later reads follow whenever the time waited has grown by a third
	maxVisibilityWait  = 5 * time.Second      // the transaction has probably aborted, and otherwise a poll finds its work
	maxAwaitedWrites   = 1000                 // a newer write displaces the oldest, whose work is usually found along with that of the others

	// VisibilityComment marks the reads in the server's log and profiler.
	VisibilityComment = "mongostore: has the transaction committed?"
)

// Transactions announces the writes to one collection once their transactions have committed. It is safe for concurrent use.
type Transactions struct {
	coll *mongo.Collection

	mu         sync.Mutex
	awaited    []*awaitedWrite
	timer      *time.Timer // calls check; nil until the first write
	nextReadAt time.Time
	cancelRead context.CancelFunc // nil unless check is reading
	reading    sync.WaitGroup
}

type awaitedWrite struct {
	id        string
	version   int64
	announce  func()
	writtenAt time.Time
	readAt    time.Time // when it is next looked for
}

// NewTransactions returns a Transactions that reads with the read concern of coll.
func NewTransactions(coll *mongo.Collection) *Transactions { return &Transactions{coll: coll} }

// AfterCommit calls announce, which must not block, once the write that was made with ctx is visible. That write has given the document
// with the ID the version, which is 0 if the collection has none. announce may be called although the transaction has aborted, and is not
// called for a very slow one.
func (t *Transactions) AfterCommit(ctx context.Context, id string, version int64, announce func()) {
	if mongox.AfterCommit(ctx, announce) {
		return
	}
	now := time.Now()
	w := &awaitedWrite{id: id, version: version, announce: announce, writtenAt: now, readAt: now.Add(minVisibilityDelay)}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.awaited = append(t.awaited[max(len(t.awaited)+1-maxAwaitedWrites, 0):], w)
	t.scheduleLocked(w.readAt)
}

func (t *Transactions) scheduleLocked(at time.Time) {
	if t.cancelRead != nil || !t.nextReadAt.IsZero() && t.nextReadAt.Before(at) {
		return
	}
	t.nextReadAt = at
	if t.timer == nil {
		t.timer = time.AfterFunc(time.Until(at), t.check)
		return
	}
	t.timer.Reset(time.Until(at))
}

// check looks for all writes whose turn has come with one query.
func (t *Transactions) check() {
	ctx, cancel := context.WithTimeout(context.Background(), maxVisibilityWait)
	defer cancel()
	due, mayRead := t.beginRead(cancel)
	if !mayRead {
		return
	}
	defer t.reading.Done()
	versions := t.readVersions(ctx, due)
	for _, w := range t.endRead(due, versions) {
		w.announce()
	}
}

func (t *Transactions) beginRead(cancel context.CancelFunc) (due []*awaitedWrite, mayRead bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.cancelRead != nil {
		return nil, false
	}
	t.nextReadAt = time.Time{}
	if len(t.awaited) == 0 {
		return nil, false
	}
	t.cancelRead = cancel
	t.reading.Add(1)
	now := time.Now()
	return slices.DeleteFunc(slices.Clone(t.awaited), func(w *awaitedWrite) bool { return w.readAt.After(now) }), true
}

// readVersions ignores errors, because the writes are looked for again.
func (t *Transactions) readVersions(ctx context.Context, writes []*awaitedWrite) map[string]int64 {
	ids := make(bson.A, len(writes))
	for i, w := range writes {
		ids[i] = w.id
	}
	opts := options.Find().SetProjection(rawbson.Op("version", 1)).SetHint(rawbson.Op("_id", 1)).SetComment(VisibilityComment)
	docs, _ := rawbson.FindAll(ctx, t.coll, rawbson.Op("_id", rawbson.Op("$in", ids)), opts.SetBatchSize(rawbson.MaxBatchSize))
	versions := make(map[string]int64, len(docs))
	for _, doc := range docs {
		versions[rawbson.String(doc.Lookup("_id"))], _ = rawbson.WholeNumber(doc.Lookup("version"))
	}
	return versions
}

func (t *Transactions) endRead(read []*awaitedWrite, versions map[string]int64) (visible []*awaitedWrite) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.cancelRead = nil
	now := time.Now()
	for _, w := range read {
		w.readAt = now.Add(now.Sub(w.writtenAt) / 3)
	}
	t.awaited = slices.DeleteFunc(t.awaited, func(w *awaitedWrite) bool {
		version, exists := versions[w.id]
		if exists && version >= w.version {
			visible = append(visible, w)
			return true
		}
		return now.Sub(w.writtenAt) > maxVisibilityWait
	})
	for _, w := range t.awaited {
		t.scheduleLocked(now.Add(max(w.readAt.Sub(now), minVisibilityDelay)))
	}
	return visible
}

// Flush ends the reads, and announces the remaining writes. A process that is about to exit has usually committed them.
func (t *Transactions) Flush() {
	t.mu.Lock()
	awaited := t.awaited
	t.awaited = nil
	if t.cancelRead != nil {
		t.cancelRead()
	}
	t.mu.Unlock()
	t.reading.Wait()
	for _, w := range awaited {
		w.announce()
	}
}
