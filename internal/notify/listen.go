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
	awaitFor   = 20 * time.Second       // for a ring, in one command
	patience   = 10 * time.Second       // for an answer beyond that
	hearsApart = 10 * time.Millisecond  // two looks at what has rung: many rings are heard as one
	firstPause = 100 * time.Millisecond // before a new cursor, doubling while they do not last
	mostPause  = time.Minute
	leaveFor   = 10 * time.Second // to end a wait and its cursor, for who leaves
	triesApart = 20 * time.Millisecond
)

// ear is somebody who listens.
type ear struct{ hear func(due float64) }

// Listen calls hear with the time from when on something is due, whenever another process rings,
// until ctx ends or leave is called. It also calls it, with 0, when rings can be heard from then on, and
// when they cannot any more: something may have come meanwhile. hear must not block. All listeners
// share one cursor. The last one's leave waits until that is closed, for at most grace from when it left.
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

// Hears reports whether rings can be heard, so that who listens may look by himself less often.
func (b *Notifier) Hears() bool { return b.open.Load() }

// tell tells all who listen.
func (b *Notifier) tell(due float64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for e := range b.ears {
		e.hear(due)
	}
}

// listen opens one cursor after the other, and longer and longer after each that did not last.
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

// say tells once why nothing can be heard.
func (b *Notifier) say(err error) {
	b.said.Do(func() {
		b.logger.Info("mongostore: other processes cannot wake this one, it polls for what they leave", "collection", b.coll.Name(), "error", err)
	})
}

var errEmpty = errors.New("the collection is empty, or not there")

// follow tells what rings until its cursor ends, or ctx. What it has sent by then goes on until patient
// ends: the server would keep a cursor of which nobody has read the reply.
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

// awaitNext waits for a notification, in one command. Its deadline overrides the client's Timeout, which may be
// shorter than the wait.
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

// deafened tells all who listen that they have to look by themselves.
func (b *Notifier) deafened(ctx context.Context) {
	if ctx.Err() != nil { // all have left, and others may listen again
		return
	}
	b.open.Store(false)
	b.tell(0)
}

// endWait ends the wait for a ring by a ring. Else the server would go on waiting, also for a client that
// has left, and for a cursor that was killed.
func (b *Notifier) endWait(ctx context.Context) {
	for b.strike(ctx, never) != nil && wait.For(ctx, triesApart) {
	}
}

// close ends a cursor on the server, however long its client is busy. Where ctx ends before that, the
// server ends it by itself after some minutes.
func (b *Notifier) close(ctx context.Context, cursor *mongo.Cursor) {
	id := cursor.ID()
	for err := try(ctx, cursor.Close); err != nil && wait.For(ctx, triesApart); {
		err = try(ctx, func(ctx context.Context) error { return b.kill(ctx, id) })
	}
}

func (b *Notifier) kill(ctx context.Context, id int64) error {
	return b.coll.Database().RunCommand(ctx, bson.D{{Key: "killCursors", Value: b.coll.Name()}, {Key: "cursors", Value: bson.A{id}}}).Err()
}

// try bounds one command: a connection may be dead without a word.
func try(ctx context.Context, command func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	return command(ctx)
}

// fill makes the collection, or puts a document into one whose maker did not come to that.
func (b *Notifier) fill(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	err := b.create(ctx)
	if err == nil || mongox.HasCode(err, mongox.CodeNamespaceExists) {
		err = b.first(ctx)
	}
	return err
}
