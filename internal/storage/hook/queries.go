package hook

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/base/batch"
)

// Queries are the admin queries of both mongostore.Store and outbox.Store. The methods are documented on
// their implementations, in admin.go of each package.
type Queries[Clock any] interface {
	Clock() Clock
	Now() time.Time
	Database() *mongo.Database
	Prefix() string
	MissingIndexes(ctx context.Context) []string
	Pending(ctx context.Context) ([]Pending, error)
}

// ExecutionQueries are the admin queries of a mongostore.Store.
type ExecutionQueries[Store, Clock, Stats, PurgeOptions, Summary, Entry, Page, Inspection, Stuck, DeadLetter any] interface {
	Queries[Clock]
	ActivityQueries[Summary, Entry, Page, Inspection]
	RowQueries[Stuck, DeadLetter]
	Origin() (*Store, string)
	DecodeSummary(doc bson.Raw) Summary
	FirstStats(ctx context.Context, limit int) (st Stats, complete bool, err error)
	ActiveStats(ctx context.Context) (Stats, error)
	Statuses(ctx context.Context, maxNames, maxCount int) ([]NameCount, error)
	Definitions(ctx context.Context, maxNames int) ([]NameCount, error)
	CountPurgeable(ctx context.Context, opts PurgeOptions) (int64, error)
	ExtendClaimTimeout()
	ExtendNextClaimTimeout()
	ResetBatchers(cfg batch.Config)
	SetInsertBatcher(g *batch.Group[bson.Raw, bool])
	QueuedCalls() int
	PauseAfterRestore(ctx context.Context, id string) (bool, error)
	ResumeAfterRestore(ctx context.Context, id string) (bool, error)
}

// DeliveryQueries are the admin queries of an outbox.Store.
type DeliveryQueries[Clock, Delivery, Page, ListOptions, StuckOptions any] interface {
	Queries[Clock]
	Handlers(ctx context.Context, after string, limit int) ([]string, error)
	Active(ctx context.Context, handler string, limit int) (ActiveCounts, error)
	Waiting(ctx context.Context, handler, key string, limit int) (int, error)
	Dead(ctx context.Context, limit int) (byHandler map[string]int, total int, err error)
	KeyQueues(ctx context.Context, after string, limit int) ([]Delivery, error)
	Head(ctx context.Context, handler, key string) (*Delivery, error)
	Rows(ctx context.Context, opts ListOptions) (*Page, error)
	StuckRows(ctx context.Context, opts StuckOptions) (*Page, error)
	Delivery(ctx context.Context, id string) (*Delivery, error)
	Named(ctx context.Context, id string) ([]Delivery, error)
	InProgress(ctx context.Context, limit int) (leased []Delivery, complete bool, err error)
	Drain(ctx context.Context) (int, error)
}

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
	OldestDue           time.Time // the earliest due time among the Due deliveries; zero if Due is 0
}

// NameCount is a status or a workflow definition, with the number of executions that have it, up to a limit.
type NameCount struct {
	Name  string
	Count int
}

// ActivityQueries show what is happening in a mongostore.Store. The methods are documented on their
// implementations, in admin_activity.go of package mongostore.
type ActivityQueries[Summary, Entry, Page, Inspection any] interface {
	InProgress(ctx context.Context, limit int) (leased []Leased[Summary, Entry], complete bool, err error)
	Paused(ctx context.Context, limit int) ([]Summary, error)
	RecentlyFinished(ctx context.Context, cursor string, limit int) (*Page, error)
	FindBlockedDescendants(ctx context.Context, id string, isRetrying func(*Inspection) bool, limit int) ([]*Inspection, bool, error)
}

// Leased is an execution that a relay is working on.
type Leased[Summary, Entry any] struct {
	Summary Summary
	Entry   Entry // the first pending entry; nil if the handler has acked the last one
	Attempt int
	Since   time.Time // when the lease or its long-running handler call began; zero if an earlier release did not record it
	Until   time.Time // when the lease ends unless it is renewed
}

// RowQueries count and list entries of a mongostore.Store without fetching their payloads. The methods are
// documented on their implementations, in admin.go of package mongostore.
type RowQueries[Stuck, DeadLetter any] interface {
	CountActive(ctx context.Context) (leased, paused int, err error)
	StuckRows(ctx context.Context, cursor string, limit int) (rows []Stuck, next string, err error)
	DeadLetterRows(ctx context.Context, executionID, cursor string, limit int) (rows []DeadLetter, next string, err error)
	AddStuckPayloads(ctx context.Context, rows []Stuck) error
	AddDeadLetterPayloads(ctx context.Context, rows []DeadLetter) error
}
