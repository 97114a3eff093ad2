package mongostoretest

import (
	"sync"
	"testing"
)

// sharedState is the state that all tests on one database share.
type sharedState struct {
	handlerMu sync.Mutex // held while a handler runs twice, so that no other handler writes
	delivered sync.Map   // every mongostore.OutboxEntry passed to a handler, by entry ID
	refs      int        // number of tests that retain this state
}

var (
	sharedStatesMu sync.Mutex
	sharedStates   = map[string]*sharedState{} // by database name
)

// sharedStateOf returns the state of a database, or an empty state if no test retains one.
func sharedStateOf(database string) *sharedState {
	sharedStatesMu.Lock()
	defer sharedStatesMu.Unlock()
	if w := sharedStates[database]; w != nil {
		return w
	}
	return new(sharedState)
}

// retainSharedState returns the state of a database and keeps it until all tests that retain it have ended,
// because a parent test may assert on events that a subtest delivered.
func retainSharedState(tb testing.TB, database string) *sharedState {
	sharedStatesMu.Lock()
	defer sharedStatesMu.Unlock()
	w := sharedStates[database]
	if w == nil {
		w = new(sharedState)
		sharedStates[database] = w
	}
	w.refs++
	tb.Cleanup(func() {
		sharedStatesMu.Lock()
		defer sharedStatesMu.Unlock()
		if w.refs--; w.refs == 0 {
			delete(sharedStates, database)
		}
	})
	return w
}
