package durable

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/hello"
	"github.com/execstore/mongostore/internal/mongoerr"
	"github.com/execstore/mongostore/internal/wait"
)

// believed is for how long an answer counts. A standalone needs longer to be started anew as a member of a set, and
// to become its primary.
const believed = time.Second

// server knows what kind of server a client writes to.
type server struct {
	client *mongo.Client
	last   atomic.Pointer[answer] // nil: there was none
	asking atomic.Bool
}

type answer struct {
	standalone bool
	at         time.Time // of the question
}

// standalone reports whether the next write will meet one.
func (s *server) standalone(ctx context.Context) (bool, error) {
	last := s.last.Load()
	if last != nil && time.Since(last.at) < believed {
		return last.standalone, nil
	}
	if last != nil && !last.standalone { // as after an error below, the old answer serves while another write asks
		if !s.asking.CompareAndSwap(false, true) {
			return false, nil
		}
		defer s.asking.Store(false)
	}
	for {
		now := answer{at: time.Now()}
		var err error
		now.standalone, err = hello.Standalone(ctx, s.client)
		switch {
		case err == nil:
			s.last.Store(&now)
			return now.standalone, nil
		case last != nil && !last.standalone: // the driver repeats a write that fails, but no question
			return false, nil
		case mongoerr.IsRefusal(err): // it does not know the question, or refuses the write too
			return false, nil
		case !mongoerr.IsOpen(err) || !wait.For(ctx, 50*time.Millisecond):
			return false, fmt.Errorf("%w: the server does not say what it is: %w", mongoerr.ErrNotSent, err)
		}
	}
}
