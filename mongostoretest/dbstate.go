package mongostoretest

import (
	"sync"
	"sync/atomic"
	"testing"
)

// sharedTestState is the in-memory state that [Twice] and [RequireEmitted] share for one test database.
type sharedTestState struct {
	handlerMu       atomic.Pointer[sync.Mutex] // lets one handler run at a time, so that database changes can be attributed to it
	deliveredEvents sync.Map                   // every mongostore.OutboxEntry passed to a handler, by entry ID
	refCount        int
}

// replaceHandlerLock installs a new, unlocked handlerMu. A process that CrashAfterEachWrite has crashed inside a handler still holds the
// old lock, which would block the handlers of the next process.
func (s *sharedTestState) replaceHandlerLock() { s.handlerMu.Store(new(sync.Mutex)) }

var (
	statesByDatabaseMu sync.Mutex
	statesByDatabase   = map[string]*sharedTestState{}
)

// sharedTestStateOf returns the state for the named database, or an empty state if no running test uses it.
func sharedTestStateOf(database string) *sharedTestState {
	statesByDatabaseMu.Lock()
	defer statesByDatabaseMu.Unlock()
	if w := statesByDatabase[database]; w != nil {
		return w
	}
	return new(sharedTestState)
}

// retainSharedTestState returns the state for the named database, and creates it if necessary. The state is kept until every test that
// asked for it has ended, so a parent test can check events that a subtest delivered.
func retainSharedTestState(tb testing.TB, database string) *sharedTestState {
	statesByDatabaseMu.Lock()
	defer statesByDatabaseMu.Unlock()
	w := statesByDatabase[database]
	if w == nil {
		w = new(sharedTestState)
		w.replaceHandlerLock()
		statesByDatabase[database] = w
	}
	w.refCount++
	tb.Cleanup(func() {
		statesByDatabaseMu.Lock()
		defer statesByDatabaseMu.Unlock()
		w.refCount--
		if w.refCount == 0 {
			delete(statesByDatabase, database)
		}
	})
	return w
}
