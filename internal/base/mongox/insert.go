package mongox

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"

	"github.com/execstore/mongostore/internal/base/wait"
)

// lockCommandTimeout limits the commands that check for a lock or interrupt a blocked insert.
const lockCommandTimeout = 2 * time.Second

// BlockedError reports that an insert ended while it was waiting for a transaction's lock. The server inserts
// documents in order, so it has processed those before Index, with unknown results, and none of the others.
type BlockedError struct {
	Index int
	cause error
}

func (e *BlockedError) Error() string {
	return fmt.Sprintf("a transaction blocked the shared insert: %v", e.cause)
}

// InsertUnordered calls [mongo.Collection.InsertMany], unordered and with the durable write concern.
func (c *DurableCollection) InsertUnordered(ctx context.Context, docs []bson.Raw) error {
	return c.write(ctx, func(ctx context.Context, coll *mongo.Collection) error { return insertUnordered(ctx, coll, docs) })
}

// InsertOrdered calls [mongo.Collection.InsertMany], ordered and with the durable write concern.
func (c *DurableCollection) InsertOrdered(ctx context.Context, docs []bson.Raw) error {
	return c.write(ctx, func(ctx context.Context, coll *mongo.Collection) error {
		_, err := coll.InsertMany(ctx, docs)
		return err
	})
}

func insertUnordered(ctx context.Context, coll *mongo.Collection, docs []bson.Raw) error {
	_, err := coll.InsertMany(ctx, docs, options.InsertMany().SetOrdered(false))
	return err
}

// InsertUnlessLocked is like InsertUnordered. ctx must not have a session.
//
// An open transaction that has inserted one of the IDs blocks the whole command. InsertUnlessLocked checks for such a lock
// once per interval. If it finds one, it interrupts the command and returns a *BlockedError.
//
// Behind a router it returns the driver's error instead. Shards insert in parallel, so documents after the locked one may
// have been inserted too, and BlockedError.Index would be wrong.
func (c *DurableCollection) InsertUnlessLocked(ctx context.Context, docs []bson.Raw, interval time.Duration) error {
	if !c.hasTransactions(ctx) {
		return c.InsertUnordered(ctx, docs)
	}
	release, err := c.pool.acquire(ctx)
	if err != nil {
		return err
	}
	defer release()
	return c.writeInSession(ctx, func(sessionCtx context.Context, coll *mongo.Collection, retireSession func()) error {
		stop := c.interruptIfBlocked(ctx, mongo.SessionFromContext(sessionCtx).ID(), docs, interval)
		err := insertUnordered(sessionCtx, coll, docs)
		locked := stop()
		if locked < 0 {
			return err
		}
		// The killSessions command may still be in flight. If the driver reused the session, that command would kill an unrelated
		// operation.
		retireSession()
		if !HasCode(err, CodeInterrupted) && !mongo.IsTimeout(err) || IsNotSent(err) || c.KnownRouting().IsSharded() {
			return err
		}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lockCommandTimeout)
		defer cancel()
		// If the lock is gone, the insert may have got past the locked document before it ended, so its position is unknown.
		if !c.isLocked(ctx, docs[locked]) {
			return err
		}
		return &BlockedError{locked, err}
	})
}

func (c *DurableCollection) hasTransactions(ctx context.Context) bool {
	return !c.IsStandalone(ctx) && c.topology.last.Load().isReplicated()
}

// interruptIfBlocked checks once per interval whether one of docs is locked, and if so kills the insert's session. Killing
// one's own session needs no privilege. A killed insert still gets a reply from the server, whereas one that times out in
// the client does not. stop ends the checks, and returns the index of the document that was last found locked, or -1.
func (c *DurableCollection) interruptIfBlocked(ctx context.Context, sessionID bson.Raw, docs []bson.Raw, interval time.Duration) (stop func() int) {
	running, endRunning := context.WithCancel(ctx)
	result := make(chan int, 1)
	go func() {
		locked := -1
		for wait.For(running, interval) {
			i := slices.IndexFunc(docs, func(doc bson.Raw) bool { return running.Err() == nil && c.isLocked(running, doc) })
			if i >= 0 && running.Err() == nil {
				locked = i
				c.killSession(ctx, sessionID)
			}
		}
		result <- locked
	}()
	return func() int { endRunning(); return <-result }
}

// CanInterrupt reports whether InsertUnlessLocked can end a blocked command. It cannot on Atlas's free and Flex tiers,
// or with a strict Stable API client. To find that out before a batch is blocked, the first call kills a session that
// does not exist.
func (c *DurableCollection) CanInterrupt(ctx context.Context) bool {
	if c.topology.hasTriedKill.Load() || !c.hasTransactions(ctx) {
		return !c.RefusesInterrupts()
	}
	uuid := make([]byte, 16)
	_, _ = rand.Read(uuid) // never fails
	c.killSession(ctx, bsoncore.NewDocumentBuilder().AppendBinary("id", bson.TypeBinaryUUID, uuid).Build())
	return !c.RefusesInterrupts()
}

// RefusesInterrupts reports whether CanInterrupt is known to be false. It sends no command.
func (c *DurableCollection) RefusesInterrupts() bool { return c.topology.refusesKill.Load() }

// killSession kills the session with the given ID, and records for CanInterrupt whether the server allows that. It ignores
// other errors.
func (c *DurableCollection) killSession(ctx context.Context, id []byte) {
	const (
		commandNotFound     = 59
		commandNotSupported = 115
		notInStableAPI      = 323
	)
	ctx, cancel := context.WithTimeout(ctx, lockCommandTimeout)
	defer cancel()
	// Encode the command here, because custom encoders in the client's registry could alter its values.
	command, _ := bson.Marshal(bson.D{{Key: "killSessions", Value: bson.A{bson.Raw(id)}}})
	err := c.Database().Client().Database("admin").RunCommand(ctx, bson.Raw(command)).Err()
	if HasCode(err, CodeUnauthorized, CodeAtlasError, commandNotFound, commandNotSupported, notInStableAPI) {
		c.topology.refusesKill.Store(true)
	}
	// Do not let CanInterrupt repeat a failed test behind a router. A router sends killSessions to every shard, so while a
	// shard is down, every batch would wait for the test to time out.
	if err == nil || IsRejection(err) || c.KnownRouting().IsSharded() {
		c.topology.hasTriedKill.Store(true)
	}
}

// isLocked reports whether inserting doc would wait for a transaction. It tries the insert in a transaction of
// its own, which fails instead of waiting, and which is always aborted. A stored document never counts as
// locked, even while a transaction deletes it, because the server reports a duplicate key first.
func (c *DurableCollection) isLocked(ctx context.Context, doc bson.Raw) bool {
	session, err := c.Database().Client().StartSession()
	if err != nil {
		return false
	}
	defer func() {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lockCommandTimeout)
		defer cancel()
		_, _ = AbortOnServer(ctx, session, 1) // without a reply, the server aborts the transaction after a minute
		AbortInDriverOnly(ctx, session)
		session.EndSession(ctx)
	}()
	opts := options.Transaction().SetWriteConcern(writeconcern.W1()).SetReadConcern(readconcern.Local()).SetReadPreference(readpref.Primary())
	if err := session.StartTransaction(opts); err != nil {
		return false
	}
	_, err = c.Collection.InsertOne(mongo.NewSessionContext(ctx, session), doc)
	return HasCode(err, CodeWriteConflict)
}
