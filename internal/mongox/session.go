package mongox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

// Package sessions tells what a context carries of the caller's transactions.

// WithoutSession gives ctx without its session, for what must not be part of a transaction.
func WithoutSession(ctx context.Context) context.Context {
	if mongo.SessionFromContext(ctx) == nil {
		return ctx
	}
	return mongo.NewSessionContext(ctx, nil)
}

// RejectTransaction gives ctx without its session, and a reason if that has an open transaction: for
// writes that would commit outside of it, or wait for its locks. Empty: it has none.
func RejectTransaction(ctx context.Context) (_ context.Context, reason string) {
	if sess := mongo.SessionFromContext(ctx); sess != nil && sess.TransactionRunning() {
		return nil, "carries an open transaction that this call cannot join; mongo.NewSessionContext(ctx, nil) detaches on purpose"
	}
	return WithoutSession(ctx), ""
}
