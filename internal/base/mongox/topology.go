package mongox

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/base/sharding"
)

// ServerInfo is a server's reply to the hello command.
type ServerInfo struct {
	// Standalone is true if the server is neither a replica set member nor a mongos. A standalone has no
	// transactions, and its reads are never stale.
	Standalone bool
	// Router is true for a mongos.
	Router bool
	// SupportsSessions is true if the server has sessions, which transactions require.
	SupportsSessions bool
	// MajorityNeedsPrimary is true for a replica set with one or two data-bearing members.
	MajorityNeedsPrimary bool
}

// Hello runs the hello command on client's server.
func Hello(ctx context.Context, client *mongo.Client) (ServerInfo, error) {
	reply, err := client.Database("admin").RunCommand(ctx, bson.D{{Key: "hello", Value: 1}}).Raw()
	if err != nil {
		return ServerInfo{}, err
	}
	return parseHelloReply(reply), nil
}

func parseHelloReply(reply bson.Raw) ServerInfo {
	router := rawbson.String(reply.Lookup("msg")) == "isdbgrid"
	ghostMember, _ := reply.Lookup("isreplicaset").BooleanOK() // the replica set is not initiated, or its config is not loaded yet
	_, sessions := reply.Lookup("logicalSessionTimeoutMinutes").AsInt64OK()
	hosts, _ := reply.Lookup("hosts").ArrayOK()
	members, _ := hosts.Values()
	return ServerInfo{
		Standalone: reply.Lookup("setName").Type != bson.TypeString && !router && !ghostMember,
		Router:     router, SupportsSessions: sessions, MajorityNeedsPrimary: len(members) == 1 || len(members) == 2,
	}
}

// IsStandalone reports whether client's server is neither a replica set member nor a mongos.
func IsStandalone(ctx context.Context, client *mongo.Client) (bool, error) {
	server, err := Hello(ctx, client)
	return server.Standalone, err
}

// topologyTTL is how long the client trusts its knowledge of whether the server is a standalone. If a standalone became a
// replica set unnoticed, writes would still use w: 1, and a failover could roll them back. A standalone needs longer than
// topologyTTL to restart as a primary, so no write uses an outdated answer.
const topologyTTL = time.Second

type topologyCache struct {
	client *mongo.Client
	last   atomic.Pointer[observedTopology] // nil if unknown
	chosen atomic.Pointer[sharding.Routing] // nil until the first hello reply

	hasTriedKill, refusesKill atomic.Bool // see DurableCollection.CanInterrupt
}

// routing returns the Routing for the server. It is chosen once, because a router never becomes another kind of
// server. While the server does not answer, the result is sharding.Direct and an error.
func (c *topologyCache) routing(ctx context.Context) (_ sharding.Routing, err error) {
	if c.chosen.Load() == nil {
		_, err = c.isStandalone(WithoutSession(ctx))
	}
	return c.knownRouting(), err
}

// knownRouting is like routing, but sends no command.
func (c *topologyCache) knownRouting() sharding.Routing {
	if chosen := c.chosen.Load(); chosen != nil {
		return *chosen
	}
	return sharding.Direct
}

type observedTopology struct {
	ServerInfo
	sentAt time.Time // when the command that showed the topology was sent
}

func (o *observedTopology) isFresh() bool { return o != nil && time.Since(o.sentAt) < topologyTTL }

// isReplicated reports whether the server was a replica set member or a mongos. The replies of such a server
// carry an operation time, which confirms the topology without a hello command.
func (o *observedTopology) isReplicated() bool {
	return o != nil && !o.Standalone && o.SupportsSessions
}

// isStandalone reports whether the next command will go to a standalone server.
func (c *topologyCache) isStandalone(ctx context.Context) (bool, error) {
	last := c.last.Load()
	if last.isFresh() {
		return last.Standalone, nil
	}
	var backoff Backoff
	for {
		sentAt := time.Now()
		server, err := Hello(ctx, c.client)
		switch {
		case err == nil:
			routing := sharding.For(server.Router)
			c.chosen.CompareAndSwap(nil, &routing)
			c.last.Store(&observedTopology{server, sentAt})
			return server.Standalone, nil
		// The hello failed, perhaps during an election. Assume that the server is still not a standalone, rather than fail a
		// command that the driver could retry.
		case last != nil && !last.Standalone:
			return false, nil
		case IsRejection(err):
			// The server rejected the hello command. Answering "not standalone" is safe: the caller's write
			// keeps its configured write concern. If the server rejects all commands, that write reports the
			// error.
			return false, nil
		case !IsOutcomeUnknown(err) || !backoff.Wait(ctx, err, 50*time.Millisecond):
			return false, fmt.Errorf("%w: cannot determine the server topology: %w", ErrNotSent, err)
		}
	}
}
