package mongox

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/wait"
)

// topologyTTL is how long a hello reply is cached. A standalone takes longer than this to restart as a
// replica set member and become primary.
const topologyTTL = time.Second

// topologyCache caches whether a client's server is a standalone.
type topologyCache struct {
	client *mongo.Client
	last   atomic.Pointer[topologyReply] // nil until the first reply
	asking atomic.Bool
}

type topologyReply struct {
	standalone bool
	at         time.Time // when the hello command was sent
}

// isStandalone reports whether the next write will go to a standalone server.
func (s *topologyCache) standalone(ctx context.Context) (bool, error) {
	last := s.last.Load()
	if last != nil && time.Since(last.at) < topologyTTL {
		return last.standalone, nil
	}
	if last != nil && !last.standalone { // majority is the safe default, so use the expired reply while another write refreshes it
		if !s.asking.CompareAndSwap(false, true) {
			return false, nil
		}
		defer s.asking.Store(false)
	}
	for {
		now := topologyReply{at: time.Now()}
		var err error
		now.standalone, err = IsStandalone(ctx, s.client)
		switch {
		case err == nil:
			s.last.Store(&now)
			return now.standalone, nil
		case last != nil && !last.standalone: // let the write proceed: the driver retries writes, but not hello
			return false, nil
		case IsRejection(err): // the server does not support hello, or will reject the write too
			return false, nil
		case !IsOutcomeUnknown(err) || !wait.For(ctx, 50*time.Millisecond):
			return false, fmt.Errorf("%w: the server does not say what it is: %w", ErrNotSent, err)
		}
	}
}
