package runformat

import (
	"regexp"
	"strings"
)

// DiscardedError begins the Signal.Error of a signal that flow.Engine.DiscardSignals has dropped.
const DiscardedError = "was discarded"

// IsDiscarded reports whether a Signal.Error belongs to a discarded signal.
func IsDiscarded(signalError string) bool { return strings.HasPrefix(signalError, DiscardedError) }

var heldWaitError = regexp.MustCompile(`^workflow "(?:[^"\\]|\\.)*" holds the wait "`)

// HasHeldWait reports whether the run is blocked because an unread signal holds one of its waits; see flow.Context.GuardSignals.
func (s *State) HasHeldWait() bool {
	return s.Blocked.Pending && heldWaitError.MatchString(s.Blocked.Error)
}
