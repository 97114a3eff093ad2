package admin

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/batch"
	"github.com/execstore/mongostore/outbox"
)

// Queries are the admin queries that both stores have. The methods are documented on their implementations, in monitor_queries.go of
// each store's package.
type Queries interface {
	Clock() mongostore.Clock
	Now() time.Time
	Database() *mongo.Database
	Prefix() string
	MissingIndexes(ctx context.Context) []string
	Pending(ctx context.Context) ([]Pending, error)
}

// executionQueries are implemented in monitor_queries.go, monitor_activity.go and test_support.go of package mongostore.
type executionQueries interface {
	Queries
	Origin() (*mongostore.Store, string)
	DecodeSummary(doc bson.Raw) mongostore.Summary

	// Counts.
	FirstStats(ctx context.Context, limit int) (st mongostore.Stats, complete bool, err error)
	ActiveStats(ctx context.Context) (mongostore.Stats, error)
	Statuses(ctx context.Context, maxNames, maxCount int) ([]NameCount, error)
	Definitions(ctx context.Context, maxNames int) ([]NameCount, error)
	CountActive(ctx context.Context) (leased, paused int, err error)
	CountPurgeable(ctx context.Context, opts mongostore.PurgeOptions) (int64, error)

	// Lists of executions by their current state.
	InProgress(ctx context.Context, limit int) (leased []Leased, complete bool, err error)
	Paused(ctx context.Context, limit int) ([]mongostore.Summary, error)
	RecentlyFinished(ctx context.Context, cursor string, limit int) (*mongostore.Page, error)
	FindBlockedDescendants(
		ctx context.Context, id string, isRetrying func(*mongostore.Inspection) bool, limit int,
	) ([]*mongostore.Inspection, bool, error)

	// Lists of entries, whose payloads are fetched separately.
	StuckRows(ctx context.Context, cursor string, limit int) (rows []mongostore.Stuck, next string, err error)
	DeadLetterRows(ctx context.Context, executionID, cursor string, limit int) (rows []mongostore.DeadLetter, next string, err error)
	AddStuckPayloads(ctx context.Context, rows []mongostore.Stuck) error
	AddDeadLetterPayloads(ctx context.Context, rows []mongostore.DeadLetter) error

	// For a requeue that keeps the order; see deadletters_earlier.go.
	EarlierDeadLetters(ctx context.Context, entries []mongostore.Entry) ([]mongostore.Entry, error)

	// For the restore of a backup.
	PauseAfterRestore(ctx context.Context, id string) (bool, error)
	ResumeAfterRestore(ctx context.Context, id string) (bool, error)

	// For tests.
	ExtendClaimTimeout()
	ExtendNextClaimTimeout()
	ResetBatchers(cfg batch.Config)
	SetInsertBatcher(g *batch.Group[bson.Raw, bool])
	QueuedCalls() int
}

// deliveryQueries are implemented in monitor_queries.go and monitor_activity.go of package outbox.
type deliveryQueries interface {
	Queries
	Handlers(ctx context.Context, after string, limit int) ([]string, error)
	RecordedHandlers(ctx context.Context) ([]string, error)
	PreviewRetirement(ctx context.Context, handler string) (all, undelivered int, err error)
	Active(ctx context.Context, handler string, limit int) (ActiveCounts, error)
	Waiting(ctx context.Context, handler, key string, limit int) (int, error)
	Dead(ctx context.Context, limit int) (byHandler map[string]int, total int, err error)
	EarlierDeadLetters(ctx context.Context, deliveryIDs []string) ([]outbox.Delivery, error)
	KeyQueues(ctx context.Context, after string, limit int) ([]outbox.Delivery, error)
	Head(ctx context.Context, handler, key string) (*outbox.Delivery, error)
	Rows(ctx context.Context, opts outbox.ListOptions) (*outbox.Page, error)
	StuckRows(ctx context.Context, opts outbox.StuckOptions) (*outbox.Page, error)
	Delivery(ctx context.Context, id string) (*outbox.Delivery, error)
	Named(ctx context.Context, id string) ([]outbox.Delivery, error)
	InProgress(ctx context.Context, limit int) (leased []outbox.Delivery, complete bool, err error)
	Drain(ctx context.Context) (int, error)
}
