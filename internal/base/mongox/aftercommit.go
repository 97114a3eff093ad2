package mongox

import (
	"context"
	"sync"

	"go.mongodb.org/mongo-driver/v2/mongo"
)

type commitHooksKey struct{}

type commitHooks struct {
	session *mongo.Session

	mu    sync.Mutex
	funcs []func()
}

// WithCommitHooks returns the context for one attempt of a transaction in the session. That context collects the functions
// that are passed to AfterCommit. Call committed to run them once the attempt has committed.
func WithCommitHooks(ctx context.Context, session *mongo.Session) (_ context.Context, committed func()) {
	hooks := &commitHooks{session: session}
	return mongo.NewSessionContext(context.WithValue(ctx, commitHooksKey{}, hooks), session), func() {
		hooks.mu.Lock()
		defer hooks.mu.Unlock()
		for _, f := range hooks.funcs {
			f()
		}
	}
}

// AfterCommit calls f, which must not block, once the writes made with ctx are visible. If ctx has no session, that is at once.
// AfterCommit returns false, and never calls f, if the session is not from WithCommitHooks.
func AfterCommit(ctx context.Context, f func()) bool {
	session := mongo.SessionFromContext(ctx)
	hooks, _ := ctx.Value(commitHooksKey{}).(*commitHooks)
	switch {
	case session == nil:
		f()
	case hooks == nil || hooks.session != session:
		return false
	default:
		hooks.mu.Lock()
		defer hooks.mu.Unlock()
		hooks.funcs = append(hooks.funcs, f)
	}
	return true
}
