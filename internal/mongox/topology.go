package mongox

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/wait"
)

// topologyTTL is for how long an answer counts. A standalone needs longer to be started anew as a member of a set, and
// to become its primary.
const topologyTTL = time.Second

// topologyCache knows what kind of server a client writes to.
type topologyCache struct {
	client *mongo.Client
	last   atomic.Pointer[topologyReply] // nil: there was none
	asking atomic.Bool
}

type topologyReply struct {
	standalone bool
	at         time.Time // of the question
}

// standalone reports whether the next write will meet one.
func (s *topologyCache) standalone(ctx context.Context) (bool, error) {
	last := s.last.Load()
	if last != nil && time.Since(last.at) < topologyTTL {
		return last.standalone, nil
	}
	if last != nil && !last.standalone { // as after an error below, the old answer serves while another write asks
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
		case last != nil && !last.standalone: // the driver repeats a write that fails, but no question
			return false, nil
		case IsRejection(err): // it does not know the question, or refuses the write too
			return false, nil
		case !IsOutcomeUnknown(err) || !wait.For(ctx, 50*time.Millisecond):
			return false, fmt.Errorf("%w: the server does not say what it is: %w", ErrNotSent, err)
		}
	}
}
