package notify

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

const (
	awaitFor   = 20 * time.Second       // how long one getMore waits for a notification
	patience   = 10 * time.Second       // added to maxAwaitTime for a getMore
	hearsApart = 10 * time.Millisecond  // pause between batches, so that a burst of notifications is read at once
	firstPause = 100 * time.Millisecond // before reopening the cursor; doubles while cursors keep failing
	mostPause  = time.Minute
	leaveFor   = 10 * time.Second // how long the last listener waits for the cursor to close
	triesApart = 20 * time.Millisecond
)

// subscriber is the callback of one Listen call. Its address is its identity.
type ear struct{ hear func(due float64) }

// Listen calls onNotify with the due time of each notification, until ctx is done or leave is called. It also
// calls onNotify(0) whenever listening starts or is interrupted, because notifications may have been missed.
// onNotify must not block.
//
// All listeners share one cursor. The last listener's leave waits up to grace for that cursor to close.
func (b *Notifier) Listen(ctx context.Context, grace time.Duration, hear func(due float64)) (leave func()) {
	e := &ear{hear}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ears[e] = true; len(b.ears) == 1 {
		b.open.Store(false)
		b.deafen = b.startListening()
	}
	once := sync.OnceFunc(func() { b.leave(e, min(grace, leaveFor)) })
	stop := context.AfterFunc(ctx, once)
	return func() { stop(); once() }
}

func (b *Notifier) startListening() (stop func(grace time.Duration)) {
	patient, abandon := context.WithCancel(context.Background())
	ctx, cancel := context.WithCancel(patient)
	ended := make(chan struct{})
	go func() { defer close(ended); b.listen(ctx, patient) }()
	return func(grace time.Duration) {
		defer abandon()
		defer time.AfterFunc(grace, abandon).Stop()
		cancel()
		<-ended
	}
}

func (b *Notifier) leave(e *ear, grace time.Duration) {
	b.mu.Lock()
	deafen := func(time.Duration) {}
	if delete(b.ears, e); len(b.ears) == 0 {
		deafen = b.deafen
	}
	b.mu.Unlock()
	deafen(grace)
}

// IsListening reports whether notifications are being received, in which case callers may poll less often.
func (b *Notifier) Hears() bool { return b.open.Load() }

func (b *Notifier) tell(due float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for e := range b.ears {
		e.hear(due)
	}
}

// listenLoop tails the collection until ctx is done, and reopens failed cursors with exponential backoff.
func (b *Notifier) listen(ctx, patient context.Context) {
	for pause := firstPause; ; pause = min(2*pause, mostPause) {
		opened := time.Now()
		err := b.follow(ctx, patient)
		if ctx.Err() != nil {
			return
		}
		if errors.Is(err, errEmpty) {
			err = b.fill(ctx)
		}
		if err != nil {
			b.say(err)
		}
		if time.Since(opened) > patience {
			pause = firstPause
		}
		if !wait.For(ctx, pause) {
			return
		}
	}
}

// logFallback logs, once per Notifier, why notifications cannot be received.
func (b *Notifier) say(err error) {
	b.said.Do(func() {
		b.logger.Info("mongostore: other processes cannot wake this one, it polls for what they leave", "collection", b.coll.Name(), "error", err)
	})
}

var errEmpty = errors.New("the collection is empty, or not there")

// tail broadcasts notifications until the cursor closes or ctx is done. Commands in flight continue until
// graceCtx is done, because abandoning a reply would leak the cursor on the server.
func (b *Notifier) follow(ctx, patient context.Context) error {
	cursor, err := b.lookAtRings(patient)
	if err != nil {
		return err
	}
	defer b.close(patient, cursor)
	if cursor.ID() == 0 {
		return errEmpty
	}
	release, err := reserveConnection(b.coll.Database().Client(), cursor)
	if err != nil {
		return err
	}
	defer release()
	defer context.AfterFunc(ctx, func() { b.endWait(patient) })()
	defer b.deafened(ctx)
	b.open.Store(true)
	b.tell(0)
	for ctx.Err() == nil {
		switch {
		case awaitNext(patient, cursor):
			if due, _ := cursor.Current.Lookup("due").AsFloat64OK(); due != never {
				b.tell(due)
			}
			if cursor.RemainingBatchLength() == 0 {
				wait.For(ctx, hearsApart)
			}
		case cursor.Err() != nil:
			return cursor.Err()
		case cursor.ID() == 0:
			return errEmpty
		}
	}
	return nil
}

// awaitNext waits for a notification with one getMore. Its deadline overrides the client's Timeout, which may
// be shorter than the wait.
func awaitNext(ctx context.Context, cursor *mongo.Cursor) bool {
	ctx, cancel := context.WithTimeout(ctx, awaitFor+patience)
	defer cancel()
	return cursor.TryNext(ctx)
}

func (b *Notifier) lookAtRings(ctx context.Context) (*mongo.Cursor, error) {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return b.coll.Find(ctx, bson.D{}, options.Find().SetCursorType(options.TailableAwait).SetMaxAwaitTime(awaitFor))
}

// markInterrupted wakes all subscribers, so that they fall back to polling.
func (b *Notifier) deafened(ctx context.Context) {
	if ctx.Err() != nil { // all subscribers have left, and a new listenLoop may already be running
		return
	}
	b.open.Store(false)
	b.tell(0)
}

// unblockCursor ends the cursor's pending getMore by sending a dummy notification. The server would otherwise
// keep waiting, even after the client disconnects or the cursor is killed.
func (b *Notifier) endWait(ctx context.Context) {
	for b.strike(ctx, never) != nil && wait.For(ctx, triesApart) {
	}
}

// closeCursor closes a cursor on the server, retrying while the client's pool is busy. If ctx is done first,
// the server times the cursor out after some minutes.
func (b *Notifier) close(ctx context.Context, cursor *mongo.Cursor) {
	id := cursor.ID()
	for err := try(ctx, cursor.Close); err != nil && wait.For(ctx, triesApart); {
		err = try(ctx, func(ctx context.Context) error { return b.kill(ctx, id) })
	}
}

func (b *Notifier) kill(ctx context.Context, id int64) error {
	return b.coll.Database().RunCommand(ctx, bson.D{{Key: "killCursors", Value: b.coll.Name()}, {Key: "cursors", Value: bson.A{id}}}).Err()
}

// runWithTimeout limits one command to commandTimeout, because a connection can die silently.
func try(ctx context.Context, command func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return command(ctx)
}

// initCollection creates the collection if necessary and inserts a document, in case its creator crashed
// before doing so.
func (b *Notifier) fill(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	err := b.create(ctx)
	if err == nil || mongox.HasCode(err, mongox.CodeNamespaceExists) {
		err = b.first(ctx)
	}
	return err
}
