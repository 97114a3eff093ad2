package outbox

import (
	"context"
	"math/rand/v2"

	"github.com/execstore/mongostore/internal/wait"
)

// purgeOnSchedule purges every PurgeEvery until ctx is done. The first delay is random, so that processes
// that start together do not purge together.
func (b *Bus) purgeOnSchedule(ctx context.Context, handlers []string) {
	if b.cfg.PurgeEvery < 0 {
		return
	}
	for pause := rand.N(b.cfg.PurgeEvery) + 1; wait.For(ctx, pause); pause = b.cfg.PurgeEvery {
		n, err := b.purgePastRetention(ctx, handlers)
		if err != nil && ctx.Err() == nil {
			b.store.cfg.Logger.Warn("outbox: scheduled purge failed", "deleted", n, "error", err)
		}
	}
}

// purgePastRetention deletes old deliveries of the given handlers only, because other services on the same
// collections have retention periods of their own.
func (b *Bus) purgePastRetention(ctx context.Context, handlers []string) (total int64, err error) {
	if err := b.store.requireValidClock(); err != nil {
		return 0, err
	}
	opts := b.purgeOptions()
	for _, handler := range handlers {
		n, err := b.store.purgeDeliveries(ctx, opts, kv("handler", handler))
		if total += n; err != nil {
			return total, err
		}
	}
	return total, nil
}

func (b *Bus) purgeOptions() (opts PurgeOptions) {
	now := b.store.now()
	if b.cfg.KeepCompleted >= 0 {
		opts.CompletedBefore = now.Add(-b.cfg.KeepCompleted)
	}
	if b.cfg.KeepDead > 0 {
		opts.DeadBefore = now.Add(-b.cfg.KeepDead)
	}
	return opts
}
