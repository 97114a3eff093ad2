package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"
)

// Package durable has collections whose writes are acknowledged when they are in the journal, of whatever kind
// the server is.
//
// A standalone of MongoDB 8 acknowledges a write by majority before that, though it is asked to wait, and loses it if
// it is killed in that moment. It waits for one by w: 1. On a replica set a write by w: 1 may be rolled back.

// DurableCollection is a collection whose write concern suits the server. It is safe for concurrent use.
type DurableCollection struct {
	*mongo.Collection // for all but its writes

	alone  *mongo.Collection // for writes to a standalone
	server *topologyCache    // nil: its kind does not matter
}

// DurableDatabase makes such collections.
type DurableDatabase struct {
	db     *mongo.Database
	alone  *writeconcern.WriteConcern
	server *topologyCache
}

// NewDurableDatabase gives a database that is written to by its own write concern, which is given.
func NewDurableDatabase(db *mongo.Database, concern *writeconcern.WriteConcern) DurableDatabase {
	d := DurableDatabase{db: db, alone: onStandalone(concern)}
	if d.alone != concern {
		d.server = &topologyCache{client: db.Client()}
	}
	return d
}

// Collection gives one of the database.
func (d DurableDatabase) Collection(name string) *DurableCollection {
	return &DurableCollection{
		Collection: d.db.Collection(name), server: d.server,
		alone: d.db.Collection(name, options.Collection().SetWriteConcern(d.alone)),
	}
}

// onStandalone is the concern that does on a standalone what the given one asks for.
func onStandalone(given *writeconcern.WriteConcern) *writeconcern.WriteConcern {
	if given.W != writeconcern.WCMajority {
		return given
	}
	journal := given.Journal == nil || *given.Journal
	return &writeconcern.WriteConcern{W: 1, Journal: &journal}
}

// ReadsAhead reports whether a read may show writes that are not yet as durable as the write concern asks, though
// that is a majority. A standalone shows a write before its journal has it.
func (c *DurableCollection) ReadsAhead(ctx context.Context) (bool, error) {
	if c.server == nil {
		return false, nil
	}
	return c.server.standalone(ctx)
}

// writer gives the collection for the next write. Returns [mongoerr.ErrNotSent] if nobody knows what it will meet.
func (c *DurableCollection) writer(ctx context.Context) (*mongo.Collection, error) {
	if c.server == nil || mongo.SessionFromContext(ctx) != nil { // a transaction's commit has a concern of its own
		return c.Collection, nil
	}
	standalone, err := c.server.standalone(ctx)
	if standalone {
		return c.alone, nil
	}
	return c.Collection, err
}
