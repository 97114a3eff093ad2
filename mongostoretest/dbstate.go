package mongostoretest

import (
	"sync"
	"testing"
)

// databaseState is the in-memory state that [Twice] and [RequireEmitted] share for one test database.
type databaseState struct {
	handlerMu       sync.Mutex // held while a handler runs twice, so that no other handler writes
	deliveredEvents sync.Map   // every mongostore.OutboxEntry passed to a handler, by entry ID
	refCount        int
}

var (
	statesByDatabaseMu sync.Mutex
	statesByDatabase   = map[string]*databaseState{}
)

// databaseStateOf returns the state for the named database, or an empty state if no running test uses it.
func databaseStateOf(database string) *databaseState {
	statesByDatabaseMu.Lock()
	defer statesByDatabaseMu.Unlock()
	if w := statesByDatabase[database]; w != nil {
		return w
	}
	return new(databaseState)
}

// retainDatabaseState returns the state for the named database, and keeps it until every test that called
// this function has ended. A parent test may thus assert on events that a subtest delivered.
func retainDatabaseState(tb testing.TB, database string) *databaseState {
	statesByDatabaseMu.Lock()
	defer statesByDatabaseMu.Unlock()
	w := statesByDatabase[database]
	if w == nil {
		w = new(databaseState)
		statesByDatabase[database] = w
	}
	w.refCount++
	tb.Cleanup(func() {
		statesByDatabaseMu.Lock()
		defer statesByDatabaseMu.Unlock()
		if w.refCount--; w.refCount == 0 {
			delete(statesByDatabase, database)
		}
	})
	return w
}
