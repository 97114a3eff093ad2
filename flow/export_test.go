package flow

import (
	"context"
	"time"

	"github.com/execstore/mongostore"
)

// Internals gives the tests of package flow_test access to unexported parts of an Engine. The pointers refer to the engine's settings. No
// lock guards those, so change them only while the engine is idle.
type Internals struct {
	TimeSlice            *time.Duration // after this time, an activation ends early
	DryRunTimeout        *time.Duration // after this time, a dry run blocks its run
	MaxWatchInterval     *time.Duration // how often a long activation reads its run and stores its state
	FallbackPollInterval *time.Duration // how often a caller or an interruptible step reads its run while notifications arrive
	PipelineDelay        *time.Duration // after this time, queued checkpoints are sent although no call waits for them
	ExtraWriteTime       *time.Duration // extra time for writing a step's outcome during a shutdown
	StreamDelay          *time.Duration // after this time, buffered stream items are written; zero means the default interval
	StreamIdleAfter      *time.Duration // after this time without an item, a reader polls once a second
	StreamMaxPause       *time.Duration // after this time without a write, a writer checks its lease
	MaxHistoryCacheBytes *int           // the bound of the cache of checkpoints

	CachedHistoryBytes func() int // returns the size of the cache of checkpoints
	WaitingReaders     func() int // returns the number of stream readers that wait for a poll

	// Activate handles a wake event without a relay.
	Activate func(ctx context.Context, event mongostore.OutboxEntry) error
	// ReadVersions reads the versions of runs, as the engine's poll does for runs that wait for a slot or have an interruptible step.
	ReadVersions func(ctx context.Context, ids []string) (map[string]int64, error)
}

func InternalsOf(e *Engine) Internals {
	return Internals{
		TimeSlice:            &e.timeSlice,
		DryRunTimeout:        &e.dryRunTimeout,
		MaxWatchInterval:     &e.maxWatchInterval,
		FallbackPollInterval: &e.fallbackPollInterval,
		PipelineDelay:        &e.pipelineDelay,
		ExtraWriteTime:       &e.extraWriteTime,
		StreamDelay:          &e.streams.WriteDelay,
		StreamIdleAfter:      &e.streams.IdleAfter,
		StreamMaxPause:       &e.streams.MaxWritePause,
		MaxHistoryCacheBytes: &e.histories.MaxBytes,
		CachedHistoryBytes:   e.histories.Size,
		WaitingReaders:       e.streams.WaitingReaders,
		Activate:             e.activate,
		ReadVersions:         e.readVersions,
	}
}

// IsDryRun lets a test keep a hook outside steps from firing in the dry run.
func IsDryRun(c *Context) bool { return c.activation.isDryRun() }
