package hook

import (
	"context"
	"time"
)

// The types below appear in the methods that the stores expose. They are declared here because both sides must be able to name them.

// Pending identifies undelivered work. The work is either one message for one outbox handler, or an execution
// that has undelivered events, timers or requests to start child executions.
type Pending struct {
	ID   string
	Next time.Time // the earliest time at which a worker can claim the work
}

// ActiveCounts counts one outbox handler's deliveries by state. Deliveries with the same key run in order,
// and only the first of each key is counted.
type ActiveCounts struct {
	Due, Claimed, Later int
	LongRunning         int       // a subset of Claimed
	Paused              int       // would be Due, but the handler is paused
	OldestDue           time.Time // the earliest due time among the Due deliveries; zero if Due is 0
}

// NameCount is a status or a workflow definition, with the number of executions that have it, up to a limit.
type NameCount struct {
	Name  string
	Count int
}

// Leased is an execution that a relay is working on. The type parameters are the types of package mongostore with the same names.
type Leased[Summary, Entry any] struct {
	Summary Summary
	Entry   Entry // the first pending entry; nil if the handler has acked the last one
	Attempt int
	Since   time.Time // when the lease or its long-running handler call began; zero for an older lease without that time
	Until   time.Time // when the lease ends unless it is renewed
}

// RunState is the part of a run's document that can be read without its snapshot.
type RunState struct {
	HasChanged bool  // the run was committed or deleted since it was loaded
	Version    int64 // 0 if the run does not exist; a majority may not have this version yet
	IsPaused   bool
	LeaseToken string // empty if nobody holds the lease
}

// PurgeHook lets package flow delete the checkpoints of the runs that Store.Purge deletes.
type PurgeHook interface {
	// SelectKept returns those of the finished executions that Purge must keep.
	SelectKept(ctx context.Context, ids []string) ([]string, error)
	// BeforePurge is called before each batch is deleted, and an error ends the purge. Purge calls the returned function once it has
	// tried to delete the batch. That function must not assume that the executions are gone, because any deletion may have failed.
	BeforePurge(ctx context.Context, ids []string) (after func(context.Context) error, err error)
}

// Flusher is a component with background work. Store.Close calls Flush to wait for that work.
type Flusher interface {
	Flush(ctx context.Context) error
}
