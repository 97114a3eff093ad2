package admin

import (
	"errors"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore"
)

// ExecutionIDOf returns the ID of the execution that holds an entry.
func ExecutionIDOf(e mongostore.Entry) string {
	switch e := e.(type) {
	case mongostore.OutboxEntry:
		return e.ExecutionID
	case mongostore.SpawnEntry:
		return e.ParentID
	case mongostore.Timer:
		return e.ExecutionID
	}
	return ""
}

// ExecutionIDOfEntryID extracts the execution ID from an entry ID, or returns "" if id is not an entry ID.
func ExecutionIDOfEntryID(id string) string {
	kind, rest, _ := strings.Cut(id, ":")
	parts := strings.Split(rest, ":")
	suffixParts := 1 // an event or spawn ID ends with a sequence number
	if kind == "timeout" {
		suffixParts = 2 // a timer ID normally ends with ":PATH:FIRE_TIME"
		if colons, err := strconv.Atoi(parts[len(parts)-1]); err == nil && colons > 0 {
			suffixParts = 3 + min(colons, len(parts)) // it ends with ":PATH:FIRE_TIME:N" if PATH has N colons; see Timer.EntryID
		}
	}
	if suffixParts >= len(parts) {
		return ""
	}
	return strings.Join(parts[:len(parts)-suffixParts], ":")
}

// ManualCause returns the cause to store when an operator dead-letters an entry or a delivery. It has both prefix and
// the handler's last error, so that a search for either finds the dead letter.
func ManualCause(prefix, lastError string) error {
	switch {
	case lastError == "":
		return errors.New(prefix)
	case strings.HasPrefix(lastError, prefix): // a requeued delivery keeps its cause as its last error
		return errors.New(lastError)
	}
	return errors.New(prefix + ": " + lastError)
}

// PendingEntries returns an execution's undelivered entries in delivery order.
func PendingEntries(in *mongostore.Inspection) (all []mongostore.Entry) {
	for _, e := range in.Spawns {
		all = append(all, e)
	}
	for _, e := range in.Outbox {
		all = append(all, e)
	}
	for _, e := range in.Timers {
		all = append(all, e)
	}
	return all
}

// OverdueAfter is how long work must have been due to be reported as overdue. A few seconds are normal.
const OverdueAfter = time.Minute
