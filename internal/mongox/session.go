package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// WithoutSession returns ctx without its session, for operations that must not join the caller's transaction.
func WithoutSession(ctx context.Context) context.Context {
	if mongo.SessionFromContext(ctx) == nil {
		return ctx
	}
	return mongo.NewSessionContext(ctx, nil)
}

// RejectTransaction returns a reason to refuse a write if ctx has an open transaction, and otherwise ctx
// without its session. It is for writes that cannot join the caller's transaction: they would commit even if
// the transaction aborts, or would block on its locks.
func RejectTransaction(ctx context.Context) (_ context.Context, reason string) {
	if sess := mongo.SessionFromContext(ctx); sess != nil && sess.TransactionRunning() {
		return nil, "has an open transaction that this call cannot join; pass mongo.NewSessionContext(ctx, nil) to run outside it"
	}
	return WithoutSession(ctx), ""
}
