package runformat

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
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

const quotedText = `("(?:[^"\\]|\\.)*")`

var holdInError = regexp.MustCompile(`^workflow ` + quotedText + ` holds the wait ` + quotedText + `, because the signal ` + quotedText)

// HeldWait returns the held wait that blocks the run, and the name of the signal that holds it. Both are empty if there is none.
func (s *State) HeldWait() (wait, signal string, isUnreadable bool) {
	match := holdInError.FindStringSubmatch(s.Blocked.Error)
	if !s.Blocked.Pending || match == nil {
		return "", "", false
	}
	wait, _ = strconv.Unquote(match[2]) // a damaged text yields a name that no signal has
	signal, _ = strconv.Unquote(match[3])
	return wait, signal, slices.ContainsFunc(s.Signals, func(other Signal) bool { return other.Name == signal && other.Error != "" })
}

// WaitsForSignal returns the sorted names of the pending waits for a signal. For a source of a Select, that is the name of the Select.
func (s *State) WaitsForSignal(name string) (waits []string) {
	for callName, call := range s.Calls {
		if call.Pending && call.Signal == name && name != "" {
			waits = append(waits, cmp.Or(call.Select, callName))
		}
	}
	slices.Sort(waits)
	return waits
}

// SignalDeadline returns the earliest deadline of the pending waits for a signal, or zero if they have none.
func (s *State) SignalDeadline(name string) (earliest time.Time) {
	for _, wait := range s.WaitsForSignal(name) {
		if until := s.Calls[wait].Until; !until.IsZero() && (earliest.IsZero() || until.Before(earliest)) {
			earliest = until
		}
	}
	return earliest
}

// IsCancelledFor reports whether a pending wait for a signal has yet to receive the run's cancellation or timeout.
func (s *State) IsCancelledFor(name string, now time.Time) bool {
	if !s.Cancel {
		return hasPassed(s.Deadline, now) || hasPassed(s.Parent.Deadline, now)
	}
	beganEarlier := func(wait string) bool { return s.Calls[wait].Since.Before(s.CurrentCancellation().At) }
	return s.CancelReceipt.ValidIn != s.Generation || slices.ContainsFunc(s.WaitsForSignal(name), beganEarlier)
}

// IsLateForHeldWait reports whether the run has a held wait, and waits for the named signal, but would ignore one that is sent now.
func (s *State) IsLateForHeldWait(name string, now time.Time) bool {
	return s.HasHeldWait() && len(s.WaitsForSignal(name)) > 0 && (hasPassed(s.SignalDeadline(name), now) || s.IsCancelledFor(name, now))
}

func hasPassed(deadline, now time.Time) bool { return !deadline.IsZero() && !now.Before(deadline) }
