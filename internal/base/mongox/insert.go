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
// A transaction that has inserted one of the IDs blocks the whole command. InsertUnlessLocked looks for such a lock
// once per interval. If it finds one, it interrupts the command and returns a *BlockedError. Behind a router it returns
// the driver's error instead: shards insert in parallel, so no index separates the processed documents from the others.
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
		retireSession() // the kill may arrive at any later time, and must not hit the session's next user
		if !HasCode(err, CodeInterrupted) && !mongo.IsTimeout(err) || IsNotSent(err) || c.KnownRouting().IsSharded() {
			return err
		}
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), lockCommandTimeout)
		defer cancel()
		if !c.isLocked(ctx, docs[locked]) { // the command may have continued before it ended
			return err
		}
		return &BlockedError{locked, err}
	})
}

func (c *DurableCollection) hasTransactions(ctx context.Context) bool {
	return !c.IsStandalone(ctx) && c.topology.last.Load().isReplicated()
}

// interruptIfBlocked kills the insert's session whenever one of docs is locked. Killing one's own session needs no privilege.
// Unlike after a timeout, the insert still gets the server's reply. stop returns the index of the last locked document, or -1.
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

// killSession records whether the server supports the command, and ignores other errors.
func (c *DurableCollection) killSession(ctx context.Context, id []byte) {
	const commandNotFound, commandNotSupported, notInStableAPI = 59, 115, 323
	ctx, cancel := context.WithTimeout(ctx, lockCommandTimeout)
	defer cancel()
	// Encoded here, because the client's registry may alter values.
	command, _ := bson.Marshal(bson.D{{Key: "killSessions", Value: bson.A{bson.Raw(id)}}})
	err := c.Database().Client().Database("admin").RunCommand(ctx, bson.Raw(command)).Err()
	if HasCode(err, CodeUnauthorized, CodeAtlasError, commandNotFound, commandNotSupported, notInStableAPI) {
		c.topology.refusesKill.Store(true)
	}
	if err == nil || IsRejection(err) || c.KnownRouting().IsSharded() { // a router waits for every shard, so it is asked only once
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
