package mongox

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/sharding"
)

// DurableCollection is a collection whose majority writes are journaled before they are acknowledged, on any
// topology. It is safe for concurrent use.
//
// On a standalone server, it writes with w: 1 instead of w: "majority". A MongoDB 8 standalone acknowledges a
// majority write before journaling it, even with j: true, so a crash can lose the write. With w: 1 the server
// does wait for the journal. Replica sets keep majority, because they can roll back a w: 1 write.
type DurableCollection struct {
	*mongo.Collection // for reads, and for writes to servers other than a standalone

	standaloneColl *mongo.Collection // for writes to a standalone; nil if the configured write concern suits a standalone
	topology       *topologyCache
	pool           *Pool
	database       DurableDatabase
}

// DurableDatabase creates DurableCollections that share one topology cache.
type DurableDatabase struct {
	db       *mongo.Database
	concern  *writeconcern.WriteConcern
	topology *topologyCache
}

// NewDurableDatabase wraps db. concern must be the write concern that db is configured with.
func NewDurableDatabase(db *mongo.Database, concern *writeconcern.WriteConcern) DurableDatabase {
	return DurableDatabase{db: db, concern: concern, topology: &topologyCache{client: db.Client()}}
}

// Collection returns the named collection.
func (d DurableDatabase) Collection(name string) *DurableCollection {
	c := &DurableCollection{Collection: d.db.Collection(name), topology: d.topology, pool: PoolOf(d.db.Client()), database: d}
	if concern := standaloneWriteConcern(d.concern); concern != d.concern {
		c.standaloneColl = d.db.Collection(name, options.Collection().SetWriteConcern(concern))
	}
	return c
}

// Sibling returns another collection of c's database.
func (c *DurableCollection) Sibling(name string) *DurableCollection {
	return c.database.Collection(name)
}

// standaloneWriteConcern returns the write concern to use on a standalone server. Majority becomes w: 1 with
// j: true, unless concern explicitly disables journaling. Other write concerns are returned unchanged.
func standaloneWriteConcern(concern *writeconcern.WriteConcern) *writeconcern.WriteConcern {
	if concern.W != writeconcern.WCMajority {
		return concern
	}
	journal := concern.Journal == nil || *concern.Journal
	return &writeconcern.WriteConcern{W: 1, Journal: &journal}
}

// Pool returns the Pool of the collection's client.
func (c *DurableCollection) Pool() *Pool { return c.pool }

// MayReadUnjournaled reports whether a read may see a write that is not yet journaled, although the
// collection has majority write concern. This happens on a standalone server.
func (c *DurableCollection) MayReadUnjournaled(ctx context.Context) (bool, error) {
	if c.standaloneColl == nil {
		return false, nil
	}
	return c.topology.isStandalone(ctx)
}

// IsStandalone reports whether the server is known to be a standalone. It sends no command if the server was
// last seen to be a replica set member or a mongos.
func (c *DurableCollection) IsStandalone(ctx context.Context) bool {
	if c.topology.last.Load().isReplicated() {
		return false
	}
	standalone, _ := c.topology.isStandalone(ctx) // false after an error
	return standalone
}

// MajorityNeedsPrimary returns that field of the latest ServerInfo. It sends no command.
func (c *DurableCollection) MajorityNeedsPrimary() bool {
	last := c.topology.last.Load()
	return last != nil && last.MajorityNeedsPrimary
}

// Routing returns the Routing for the server, or [ErrNotSent] while the server does not answer. Only the first
// successful call sends a command.
func (c *DurableCollection) Routing(ctx context.Context) (sharding.Routing, error) {
	return c.topology.routing(ctx)
}

// KnownRouting is like Routing, but never sends a command.
func (c *DurableCollection) KnownRouting() sharding.Routing { return c.topology.knownRouting() }

// writeFunc sends one write to coll.
type writeFunc func(ctx context.Context, coll *mongo.Collection) error

// write calls send with the collection whose write concern suits the current topology. It returns
// [ErrNotSent] if the topology cannot be determined, or if ctx ends while the write waits for the Pool.
func (c *DurableCollection) write(ctx context.Context, send writeFunc) error {
	if mongo.SessionFromContext(ctx) != nil { // inside a transaction, only the outcome and write concern of the commit matter
		return send(ctx, c.Collection)
	}
	release, err := c.pool.acquire(ctx)
	if err != nil {
		return err
	}
	defer release()
	if c.standaloneColl == nil {
		routing, err := c.Routing(ctx)
		if err != nil {
			return err
		}
		return routing.WriteError(send(ctx, c.Collection))
	}
	if last := c.topology.last.Load(); last.isReplicated() && !last.isFresh() {
		return c.writeInSession(ctx, func(ctx context.Context, coll *mongo.Collection, _ func()) error { return send(ctx, coll) })
	}
	standalone, err := c.topology.isStandalone(ctx)
	switch {
	case err != nil:
		return err
	case standalone:
		return send(ctx, c.standaloneColl)
	}
	return c.KnownRouting().WriteError(send(ctx, c.Collection))
}

// writeInSession sends a write to a server that was last seen to be a replica set member or a mongos. Only such servers put
// an operation time in their replies. The write's session records that time, which confirms the topology without a hello
// command.
//
// If send calls retireSession, the session is not returned to the driver's pool, and the server lets it expire.
func (c *DurableCollection) writeInSession(ctx context.Context, send func(_ context.Context, _ *mongo.Collection, retireSession func()) error) error {
	session, err := c.topology.client.StartSession(options.Session().SetCausalConsistency(false))
	if err != nil {
		return fmt.Errorf("%w: %w", ErrNotSent, err)
	}
	isRetired := false
	defer func() {
		if !isRetired {
			session.EndSession(ctx)
		}
	}()
	last := c.topology.last.Load()
	sentAt := time.Now()
	err = c.KnownRouting().WriteError(send(mongo.NewSessionContext(ctx, session), c.Collection, func() { isRetired = true }))
	switch hasOperationTime := session.OperationTime() != nil; {
	case hasOperationTime && last.isReplicated():
		c.topology.last.Store(&observedTopology{last.ServerInfo, sentAt})
	// Either the topology is unchanged, or there is no reply that could show a change.
	case hasOperationTime, IsNotSent(err), IsOutcomeUnknown(err), IsCommandError(err):
	default: // the server has been restarted as a standalone, and may not have journaled the write
		c.topology.last.Store(nil)
		if journalErr := c.awaitJournal(ctx); journalErr != nil {
			// Do not wrap journalErr. If it matched ErrNotSent, for example, the caller would conclude that its own write was not
			// applied.
			return errors.New("cannot confirm that the write is journaled: " + journalErr.Error())
		}
	}
	return err
}

// awaitJournal waits until a standalone server has journaled all earlier writes, using a write that matches
// nothing.
func (c *DurableCollection) awaitJournal(ctx context.Context) error {
	if c.standaloneColl == nil {
		return nil
	}
	_, err := c.standaloneColl.UpdateOne(ctx, bson.D{{Key: "_id", Value: ""}}, bson.D{{Key: "$set", Value: bson.D{{Key: "_id", Value: ""}}}})
	return err
}
