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

// RejectTransaction guards a write that cannot join the caller's transaction. If ctx has an open transaction,
// it returns a reason to refuse the write, which would otherwise survive an abort or block on the
// transaction's locks. If not, it returns ctx without its session.
func RejectTransaction(ctx context.Context) (_ context.Context, reason string) {
	if sess := mongo.SessionFromContext(ctx); sess != nil && sess.TransactionRunning() {
		return nil, "has an open transaction that this call cannot join; pass mongo.NewSessionContext(ctx, nil) to run outside it"
	}
	return WithoutSession(ctx), ""
}
