package mongox

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/wait"
)

// topologyTTL is how long the server's topology is cached. A standalone may be restarted as a replica set
// member, which needs a different write concern. Restarting and becoming primary takes longer than this TTL,
// so no write uses the outdated write concern.
const topologyTTL = time.Second

// topologyCache caches whether a client's server is a standalone.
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
	if last != nil && !last.isStandalone { // keeping majority is safe on a replica set, so one caller refreshes the cache and the others do not wait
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
		case last != nil && !last.isStandalone: // assume that it is still a replica set, so that a failed hello does not fail a retryable write
			return false, nil
		case IsRejection(err): // the server does not support hello, or will reject the write too
			return false, nil
		case !IsOutcomeUnknown(err) || !wait.For(ctx, 50*time.Millisecond):
			return false, fmt.Errorf("%w: cannot determine the server topology: %w", ErrNotSent, err)
		}
	}
}
