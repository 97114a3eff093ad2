package mongostore

import (
	"context"
	"time"

	"github.com/execstore/mongostore/internal/document"
)

// A user's open transaction blocks every write to its execution, and with it the other executions
// in the same command. A relay's batched writes therefore time out early, and the executions are
// then written one by one. What is early depends on how long the server takes for any write.

// lockWait is how long such a write waits for a lock.
const lockWait = time.Second

// lockTimeout is the timeout of a write that a transaction may block.
func (s *Store) lockTimeout() time.Duration {
	return min(s.cfg.OpTimeout, lockWait+2*time.Duration(s.writeLatency.Load()))
}

// assumeSlow gives the next write about half of Config.OpTimeout, or all of it if the server is known to be slow.
func (s *Store) assumeSlow(known bool) {
	latency := s.cfg.OpTimeout / 5
	if known {
		latency = s.cfg.OpTimeout
	}
	s.writeLatency.Store(int64(latency))
}

// mayTryLonger is true once a minute. A server that is slow only for writes that change a document looks like
// a lock, and waiting for a lock delays all other claims.
func (s *Store) mayTryLonger() bool {
	last, now := s.longerTry.Load(), time.Now()
	return (last == nil || now.Sub(*last) > time.Minute) && s.longerTry.CompareAndSwap(last, &now)
}

// withLockTimeout runs such a write.
func (s *Store) withLockTimeout(ctx context.Context, write func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, s.lockTimeout())
	defer cancel()
	return s.measure(ctx, write)
}

// awaitWrites waits until all earlier writes are as durable as Config.WriteConcern asks. No
// transaction can block it, so it also shows how slow the server is.
func (s *Store) awaitWrites(ctx context.Context) error {
	return s.measure(ctx, func(ctx context.Context) error {
		_, err := s.touch(ctx, document.ByID(""), "") // matches nothing
		return err
	})
}

func (s *Store) measure(ctx context.Context, write func(context.Context) error) error {
	start := time.Now()
	err := write(ctx)
	if err == nil {
		s.writeLatency.Store(int64(time.Since(start)))
	}
	return err
}
