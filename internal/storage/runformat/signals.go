package runformat

import (
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"strings"
)

// SignalEventID returns the ID that a run stores beside a signal's key, to remember with which name it has had that key. Signals with
// different names are different messages, even if they share a key.
func SignalEventID(name, key string) string { return SignalKeyPrefix(key) + hashPartOfID(name) }

// SignalKeyPrefix returns the beginning of each SignalEventID with the given key. It has only letters, digits and colons.
func SignalKeyPrefix(key string) string { return "signal:" + hashPartOfID(key) + ":" }

func hashPartOfID(text string) string {
	sum := sha256.Sum256([]byte(text))
	return hex.EncodeToString(sum[:10])
}

// DiscardedError begins the Signal.Error of a signal that flow.Engine.DiscardSignals has dropped.
const DiscardedError = "was discarded"

// IsDiscarded reports whether a Signal.Error belongs to a discarded signal.
func IsDiscarded(signalError string) bool { return strings.HasPrefix(signalError, DiscardedError) }

var heldWaitError = regexp.MustCompile(`^workflow "(?:[^"\\]|\\.)*" holds the wait "`)

// HasHeldWait reports whether the run is blocked because an unread signal holds one of its waits.
func (s *State) HasHeldWait() bool {
	return s.Blocked.Pending && heldWaitError.MatchString(s.Blocked.Error)
}
