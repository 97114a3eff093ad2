package admin

import "context"

type unreadableKey struct{}

// WithUnreadableStore returns a request context that makes the monitor's overview say that a store is left out,
// because the database user may not read its main collection.
func WithUnreadableStore(ctx context.Context, collection string) context.Context {
	return context.WithValue(ctx, unreadableKey{}, collection)
}

// UnreadableStore returns the collection that was passed to WithUnreadableStore, or "".
func UnreadableStore(ctx context.Context) string {
	collection, _ := ctx.Value(unreadableKey{}).(string)
	return collection
}
