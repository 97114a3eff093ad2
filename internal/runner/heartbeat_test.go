package runner_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/execstore/mongostore/internal/runner"
)

// slowSource has work that takes an hour, unless its context ends.
type slowSource struct {
	lateSource
	extendErr error
	cause     error
}

func (s *slowSource) Work(ctx context.Context, _ *lease, done func()) {
	defer done()
	select {
	case <-ctx.Done():
		s.cause = context.Cause(ctx)
	case <-time.After(time.Hour):
	}
}

func (s *slowSource) Extend(context.Context, []*lease) ([]*lease, error) { return nil, s.extendErr }

func TestWorkContinuesWhileItsLeaseIsExtended(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		extendErr, cause error
		duration         time.Duration
	}{
		{nil, nil, time.Hour},
		{errors.New("unavailable"), errLost, 15 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			source := &slowSource{extendErr: c.extendErr}
			source.left.Store(1)
			r := runner.New[*lease](source, runner.Config{
				Workers: 1, Batch: 1, PollEvery: time.Hour, LeaseFor: 30 * time.Second, StopTimeout: time.Second, Lost: errLost, Logger: slog.New(slog.DiscardHandler),
			})
			start := time.Now()
			require.NoError(t, r.Drain(t.Context()))
			require.ErrorIs(t, source.cause, c.cause)
			require.Equal(t, c.duration, time.Since(start))
		})
	}
}

// slowClaims has claims that take a third of a lease, and renewals that take a tenth.
type slowClaims struct{ slowSource }

func (s *slowClaims) Claim(ctx context.Context, limit int) ([]*lease, error) {
	time.Sleep(10 * time.Second)
	return s.slowSource.Claim(ctx, limit)
}

func (s *slowClaims) Extend(context.Context, []*lease) ([]*lease, error) {
	time.Sleep(3 * time.Second)
	return nil, nil
}

func TestTheLeaseOfASlowClaimIsRenewedAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		source := &slowClaims{}
		source.left.Store(1)
		r := runner.New[*lease](source, runner.Config{
			Workers: 1, Batch: 1, PollEvery: time.Hour, LeaseFor: 30 * time.Second, StopTimeout: time.Second, Lost: errLost, Logger: slog.New(slog.DiscardHandler),
		})
		require.NoError(t, r.Drain(t.Context()))
		require.NoError(t, source.cause)
	})
}
