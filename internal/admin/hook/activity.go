package hook

import (
	"context"
	"time"
)

// ActivityQueries show what is happening in a mongostore.Store. The methods are documented on their
// implementations, in admin_activity.go and admin_descendants.go of package mongostore.
type ActivityQueries[Summary, Entry, Page, Inspection any] interface {
	InProgress(ctx context.Context, limit int) (leased []Leased[Summary, Entry], complete bool, err error)
	Paused(ctx context.Context, limit int) ([]Summary, error)
	RecentlyFinished(ctx context.Context, cursor string, limit int) (*Page, error)
	BlockedDescendants(ctx context.Context, id string, limit int) (found []*Inspection, complete bool, err error)
}

// Leased is an execution that a relay is working on.
type Leased[Summary, Entry any] struct {
	Summary Summary
	Entry   Entry // the first pending entry; nil if the handler has acked the last one
	Attempt int
	Since   time.Time // when the lease or its long-running handler call began; zero if an earlier release did not record it
	Until   time.Time // when the lease ends unless it is renewed
}
