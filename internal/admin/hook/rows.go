package hook

import "context"

// RowQueries count and list entries of a mongostore.Store without fetching their payloads. The methods are
// documented on their implementations, in admin_rows.go of package mongostore.
type RowQueries[Stuck, DeadLetter any] interface {
	CountActive(ctx context.Context) (leased, paused int, err error)
	StuckRows(ctx context.Context, cursor string, limit int) (rows []Stuck, next string, err error)
	DeadLetterRows(ctx context.Context, executionID, cursor string, limit int) (rows []DeadLetter, next string, err error)
	AddStuckPayloads(ctx context.Context, rows []Stuck) error
	AddDeadLetterPayloads(ctx context.Context, rows []DeadLetter) error
}
