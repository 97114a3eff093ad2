package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"
)

// DurableCollection is a collection whose majority writes are journaled before they are acknowledged, on any
// topology. It is safe for concurrent use.
//
// A MongoDB 8 standalone acknowledges w: "majority" before journaling, even with j: true, and loses the write
// if it is killed at that moment. With w: 1 it does wait for the journal, so standalones get w: 1. Replica
// sets keep majority, because they can roll back a w: 1 write.
type DurableCollection struct {
	*mongo.Collection // for reads, and for writes to servers other than a standalone

	standaloneColl *mongo.Collection // has the write concern for a standalone server
	topology       *topologyCache    // nil if the write concern is the same on every topology
}

// DurableDatabase creates DurableCollections that share one topology cache.
type DurableDatabase struct {
	db                     *mongo.Database
	standaloneWriteConcern *writeconcern.WriteConcern
	topology               *topologyCache
}

// NewDurableDatabase wraps db. concern must be the write concern that db is configured with.
func NewDurableDatabase(db *mongo.Database, concern *writeconcern.WriteConcern) DurableDatabase {
	d := DurableDatabase{db: db, standaloneWriteConcern: standaloneWriteConcern(concern)}
	if d.standaloneWriteConcern != concern {
		d.topology = &topologyCache{client: db.Client()}
	}
	return d
}

// Collection returns the named collection.
func (d DurableDatabase) Collection(name string) *DurableCollection {
	return &DurableCollection{
		Collection: d.db.Collection(name), topology: d.topology,
		standaloneColl: d.db.Collection(name, options.Collection().SetWriteConcern(d.standaloneWriteConcern)),
	}
}

// standaloneWriteConcern returns w: 1 in place of majority, journaled unless the journal is explicitly
// disabled. Other write concerns are returned unchanged.
func standaloneWriteConcern(concern *writeconcern.WriteConcern) *writeconcern.WriteConcern {
	if concern.W != writeconcern.WCMajority {
		return concern
	}
	journal := concern.Journal == nil || *concern.Journal
	return &writeconcern.WriteConcern{W: 1, Journal: &journal}
}

// MayReadUnjournaled reports whether a read can see writes that do not yet satisfy the collection's majority
// write concern. A standalone exposes a write before journaling it.
func (c *DurableCollection) MayReadUnjournaled(ctx context.Context) (bool, error) {
	if c.topology == nil {
		return false, nil
	}
	return c.topology.isStandalone(ctx)
}

// collectionForWrite returns the collection whose write concern suits the current topology. It returns
// [ErrNotSent] if the topology cannot be determined.
func (c *DurableCollection) collectionForWrite(ctx context.Context) (*mongo.Collection, error) {
	if c.topology == nil || mongo.SessionFromContext(ctx) != nil { // a transaction uses the write concern of its commit
		return c.Collection, nil
	}
	standalone, err := c.topology.isStandalone(ctx)
	if standalone {
		return c.standaloneColl, nil
	}
	return c.Collection, err
}
