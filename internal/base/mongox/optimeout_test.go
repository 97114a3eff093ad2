package mongox_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/mongox"
)

// hang imitates a command on a dead connection, with a timeout of one second.
func hang(ctx context.Context) error {
	ctx, cancel := mongox.WithOpTimeout(ctx, time.Second)
	defer cancel()
	<-ctx.Done()
	return ctx.Err()
}

func TestOnlyAHandlersCallIsRetriedWithoutADeadline(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		duration := func(ctx context.Context) time.Duration {
			began := time.Now()
			_, err := mongox.RetryCall(ctx, time.Second, func(ctx context.Context) (any, error) { return nil, hang(ctx) })
			require.ErrorIs(t, err, context.DeadlineExceeded)
			return time.Since(began)
		}
		inHandler := mongox.InHandler(t.Context())
		require.Equal(t, 4*time.Second, duration(inHandler))
		require.Equal(t, time.Second, duration(t.Context()))
		require.Equal(t, time.Second, duration(mongox.InLibrary(inHandler)))
		withDeadline, cancel := context.WithTimeout(inHandler, time.Minute)
		defer cancel()
		require.Equal(t, time.Minute, duration(withDeadline))
	})
}

func TestACommandThatEndsWithAnElectionsErrorAtItsTimeoutIsRetried(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		notPrimary := mongo.CommandError{Code: 10107}
		tries := 0
		err := mongox.Retry(ctx, func(ctx context.Context) error {
			if tries++; tries == 1 {
				_ = hang(ctx)
			}
			return notPrimary
		})
		require.Equal(t, notPrimary, err)
		require.Equal(t, 2, tries, "the second try has failed before its timeout")
	})
}

// lateContext has passed its deadline, but its timer has not fired yet.
type lateContext struct {
	context.Context //nolint:containedctx // the type is a context
	deadline        time.Time
}

func (c lateContext) Deadline() (time.Time, bool) { return c.deadline, true }

func TestRetryEndsAtTheDeadlineEvenIfTheContextLags(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, tries := lateContext{t.Context(), time.Now().Add(2 * time.Second)}, 0
		err := mongox.Retry(ctx, func(ctx context.Context) error {
			if tries++; tries > 1 {
				return mongox.ErrNotSent
			}
			defer time.Sleep(time.Second) // a call resolves its unknown outcome until the deadline
			return hang(ctx)
		})
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestRetryTimeouts(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		deadline time.Duration
		send     func(context.Context) error
		seconds  []float64
	}{
		"GrowUntilTheDeadline":   {24500 * time.Millisecond, hang, []float64{1, 2, 1, 4, 1, 2, 1, 8, 1, 2, 1, 0.5}},
		"EndACallWithNoDeadline": {0, hang, []float64{1}},
		"CountOnceIfNested": {3500 * time.Millisecond, func(ctx context.Context) error {
			return mongox.Retry(ctx, hang)
		}, []float64{1, 2, 0.5}},
		"CountOnceIfConcurrent": {3500 * time.Millisecond, func(ctx context.Context) error {
			var wg sync.WaitGroup
			defer wg.Wait()
			wg.Go(func() { _ = hang(ctx) })
			return hang(ctx)
		}, []float64{1, 2, 0.5}},
		"SpareAContextWithItsOwnDeadline": {time.Minute, func(ctx context.Context) error {
			handlerCtx, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Hour)
			defer cancel()
			return hang(handlerCtx)
		}, []float64{3600}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				ctx := t.Context()
				if test.deadline > 0 {
					var cancel context.CancelFunc
					ctx, cancel = context.WithTimeout(ctx, test.deadline)
					defer cancel()
				}
				var seconds []float64
				err := mongox.Retry(ctx, func(ctx context.Context) error {
					defer func(began time.Time) { seconds = append(seconds, time.Since(began).Seconds()) }(time.Now())
					return test.send(ctx)
				})
				require.ErrorIs(t, err, context.DeadlineExceeded)
				require.Equal(t, test.seconds, seconds)
			})
		})
	}
}
