package outbox

import (
	"context"
	"errors"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readconcern"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/sharding"
)

// Behind a router, deliveries may be sharded by their key, and events and counters by _id. Package sharding has the
// general rules. topologyQueries holds the reads that differ between a replica set and a sharded cluster.

// topologyQueries is implemented by directQueries and routerQueries.
type topologyQueries interface {
	// locate returns the references of the deliveries with these IDs. It may omit IDs that are not stored. If
	// several documents have one ID, it prefers the one whose lease token is tokens[id].
	locate(ctx context.Context, ids []string, tokens map[string]string) ([]deliveryRef, error)
	// fillKeyQueues reads the named queues into their snapshots.
	fillKeyQueues(ctx context.Context, names []string, snapshots map[string]*keyQueueSnapshot) error
	// readLeasedKeyQueues returns a snapshot of the queue of each delivery in keyed. A claim has just leased these
	// deliveries, one per queue. If the filter unkeyed is not nil, the snapshot named "" holds the deliveries that match
	// it. After an *unavailableError the snapshots are still valid; those that could not be read have unavailable set.
	readLeasedKeyQueues(ctx context.Context, p *poller, keyed []storedDelivery, unkeyed bson.D) (map[string]*keyQueueSnapshot, error)
	// readMaxSequenceByKey returns the highest sequence number of each key that has deliveries.
	readMaxSequenceByKey(ctx context.Context, keys []string) (map[string]int64, error)
	// readEarliestDue returns each handler's earliest delivery with due_at <= until. It reads only the fields handler and due_at.
	readEarliestDue(ctx context.Context, p *poller, handlers []string, until time.Time) ([]bson.Raw, error)
	// readWaitingKeyQueues returns a sorted page of the names of queues that have a waiting delivery, starting after the given name.
	readWaitingKeyQueues(ctx context.Context, p *poller, after string) (names []string, more bool, err error)

	// duePageSize returns how many due deliveries a claim should read, given the number that it needs.
	duePageSize(size int) int
	// omitUnavailable removes the due deliveries that cannot be claimed until a shard recovers.
	omitUnavailable(ctx context.Context, p *poller, due []storedDelivery, postpone bool) ([]storedDelivery, error)
	// readLeasedEvents returns the events of leased deliveries. An event that is missing from the result does not exist,
	// unless the error is an *unavailableError.
	readLeasedEvents(ctx context.Context, p *poller, leased []storedDelivery) (map[string]bson.Raw, error)
	// confirmMissingEvents reads the events that a local read has missed, and adds them to the map found.
	confirmMissingEvents(ctx context.Context, ids []string, found map[string]bson.Raw) error
}

type chosenTopology struct {
	routing sharding.Routing
	queries topologyQueries

	deliveriesWithCurrentRead *mongo.Collection // linearizable, except on a standalone server, which has no failovers
	keysWithCurrentRead       *mongo.Collection // likewise
}

// chooseTopology selects the routing and the queries for the kind of server. Only its first call has an effect. The kind
// changes only if an operator converts the deployment, for example to a sharded cluster, and the processes must then
// restart.
func (s *Store) chooseTopology(server mongox.ServerInfo) {
	chosen := &chosenTopology{routing: sharding.For(server.Router)}
	chosen.deliveriesWithCurrentRead = s.deliveriesWith(readconcern.Linearizable())
	chosen.keysWithCurrentRead = s.sequenceCounters.Clone(options.Collection().SetReadConcern(readconcern.Linearizable()))
	switch {
	case server.Router:
		majority := s.deliveriesWith(readconcern.Majority())
		chosen.queries = &routerQueries{Store: s, deliveriesWithMajorityRead: majority, eventRouting: sharding.For(true)}
	case server.Standalone:
		chosen.queries = directQueries{s, s.deliveries}
		chosen.deliveriesWithCurrentRead = s.deliveries
		chosen.keysWithCurrentRead = s.sequenceCounters
	default:
		chosen.queries = directQueries{s, s.deliveriesWith(readconcern.Snapshot())}
	}
	s.topology.CompareAndSwap(nil, chosen)
}

func (s *Store) deliveriesWith(level *readconcern.ReadConcern) *mongo.Collection {
	return s.deliveries.Clone(options.Collection().SetReadConcern(level))
}

// requireTopology asks the server whether it is a router, unless that is already known. It must succeed before the caller
// relies on s.routing or s.queries.
func (s *Store) requireTopology(ctx context.Context) error {
	if s.topology.Load() != nil {
		return nil
	}
	if err := s.requireTransactionSupport(ctx); !errors.Is(err, ErrNoTransactions) {
		return err
	}
	return nil
}

func (s *Store) routing() sharding.Routing {
	if chosen := s.topology.Load(); chosen != nil {
		return chosen.routing
	}
	return sharding.Direct
}

func (s *Store) queries() topologyQueries {
	if chosen := s.topology.Load(); chosen != nil {
		return chosen.queries
	}
	return directQueries{s, s.deliveries}
}

// keepsWriteOrder reports whether Append sends n independent write statements as an ordered bulk write. A router runs an
// ordered write on one shard at a time, which is too slow for many statements.
func (s *Store) keepsWriteOrder(n int) bool {
	const maxOrderedStatements = 4
	return n <= maxOrderedStatements || !s.routing().IsSharded()
}
