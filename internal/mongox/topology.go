package mongox

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/wait"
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
	msg, _ := reply.Lookup("msg").StringValueOK()
	router := msg == "isdbgrid"
	ghostMember, _ := reply.Lookup("isreplicaset").BooleanOK() // the replica set is not initiated, or its config is not loaded yet
	_, sessions := reply.Lookup("logicalSessionTimeoutMinutes").AsInt64OK()
	return ServerInfo{
		Standalone: reply.Lookup("setName").Type != bson.TypeString && !router && !ghostMember,
		Router:     router, SupportsSessions: sessions,
	}
}

// IsStandalone reports whether client's server is neither a replica set member nor a mongos.
func IsStandalone(ctx context.Context, client *mongo.Client) (bool, error) {
	server, err := Hello(ctx, client)
	return server.Standalone, err
}

// topologyTTL is how long the client remembers whether the server is a standalone, which decides the write
// concern. A standalone needs longer than this to restart as a replica set primary, so no write uses an
// outdated answer.
const topologyTTL = time.Second

type topologyCache struct {
	client     *mongo.Client
	lastReply  atomic.Pointer[topologyReply] // nil until the first reply
	refreshing atomic.Bool
}

type topologyReply struct {
	isStandalone bool
	sentAt       time.Time // when the hello command was sent
}

// isStandalone reports whether the next write will go to a standalone server.
func (c *topologyCache) isStandalone(ctx context.Context) (bool, error) {
	last := c.lastReply.Load()
	if last != nil && time.Since(last.sentAt) < topologyTTL {
		return last.isStandalone, nil
	}
	// If the server was a replica set, only one caller asks again, and the others do not wait. An outdated
	// "replica set" answer merely keeps the configured majority write concern.
	if last != nil && !last.isStandalone {
		if !c.refreshing.CompareAndSwap(false, true) {
			return false, nil
		}
		defer c.refreshing.Store(false)
	}
	for {
		reply := topologyReply{sentAt: time.Now()}
		var err error
		reply.isStandalone, err = IsStandalone(ctx, c.client)
		switch {
		case err == nil:
			c.lastReply.Store(&reply)
			return reply.isStandalone, nil
		case last != nil && !last.isStandalone: // assume it is still a replica set, rather than fail a write that the driver could retry
			return false, nil
		case IsRejection(err):
			// The server rejected the hello command. Answering "not standalone" is safe: the caller's write
			// keeps its configured write concern. If the server rejects all commands, that write reports the
			// error.
			return false, nil
		case !IsOutcomeUnknown(err) || !wait.For(ctx, 50*time.Millisecond):
			return false, fmt.Errorf("%w: cannot determine the server topology: %w", ErrNotSent, err)
		}
	}
}
