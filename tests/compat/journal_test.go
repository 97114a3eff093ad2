package compat

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// journal is the file in which peers log their handler calls. Its format is described in peer/slow.go.
type journal struct {
	t    *testing.T
	path string
}

type journalRecord struct {
	peer, kind, key string
	number          int
}

func newJournal(t *testing.T) journal {
	j := journal{t, filepath.Join(t.TempDir(), "journal")}
	require.NoError(t, os.WriteFile(j.path, nil, 0o600))
	return j
}

func (j journal) read() (records []journalRecord) {
	text, err := os.ReadFile(j.path)
	require.NoError(j.t, err)
	for line := range strings.Lines(string(text)) {
		if !strings.HasSuffix(line, "\n") {
			break // a peer is still writing this line
		}
		var r journalRecord
		_, err := fmt.Sscan(line, &r.peer, &r.kind, &r.key, &r.number)
		require.NoError(j.t, err, line)
		records = append(records, r)
	}
	return records
}

// markKilled records the kill of a peer. Call it before the kill, so that the record precedes every lease
// takeover.
func (j journal) markKilled(peer string) {
	f, err := os.OpenFile(j.path, os.O_WRONLY|os.O_APPEND, 0)
	require.NoError(j.t, err)
	_, err = fmt.Fprintln(f, peer, "killed - 0")
	require.NoError(j.t, err)
	require.NoError(j.t, f.Close())
}

// highestDelivered returns the highest delivered event number of each key.
func highestDelivered(records []journalRecord) map[string]int {
	highest := map[string]int{}
	for _, r := range records {
		if r.kind == "ok" {
			highest[r.key] = max(highest[r.key], r.number)
		}
	}
	return highest
}

// checkOrder returns an error if an event is handled before its predecessor has succeeded. Repeats pass.
func checkOrder(records []journalRecord) error {
	highest := map[string]int{}
	for i, r := range records {
		switch {
		case r.kind == "start" && r.number > highest[r.key]+1:
			return fmt.Errorf("line %d: %v is out of order", i+1, r)
		case r.kind == "ok":
			highest[r.key] = max(highest[r.key], r.number)
		}
	}
	return nil
}

// checkNoOverlap returns an error if two handler calls for the same key overlap.
func checkNoOverlap(records []journalRecord) error {
	killed := map[string]bool{}
	for i, r := range records {
		killed[r.peer] = killed[r.peer] || r.kind == "killed"
		if r.kind != "start" || killed[r.peer] {
			continue
		}
		during, end := recordsDuringCall(r, records[i+1:])
		for _, other := range during {
			if other.kind == "start" && other.key == r.key && end != "stalled" {
				return fmt.Errorf("line %d: %v overlaps with %v", i+1, r, other)
			}
		}
	}
	return nil
}

// recordsDuringCall returns the records logged while a handler call ran, and the call's outcome.
func recordsDuringCall(call journalRecord, later []journalRecord) (during []journalRecord, end string) {
	for i, r := range later {
		returned := r.key == call.key && r.number == call.number && r.kind != "start" && r.kind != "hang"
		if r.peer == call.peer && (returned || r.kind == "killed") {
			return later[:i], r.kind
		}
	}
	return later, ""
}

func TestJournalChecksFindViolations(t *testing.T) {
	t.Parallel()
	first, again := journalRecord{"old", "start", "k", 1}, journalRecord{"new", "start", "k", 1}
	require.ErrorContains(t, checkOrder([]journalRecord{first, {"old", "failed", "k", 1}, {"new", "start", "k", 2}}), "out of order")
	require.ErrorContains(t, checkNoOverlap([]journalRecord{first, again, {"old", "cancelled", "k", 1}}), "overlaps")
	require.ErrorContains(t, checkNoOverlap([]journalRecord{first, {"old", "hang", "k", 1}, again, {"old", "killed", "-", 0}}), "overlaps")
	require.NoError(t, checkNoOverlap([]journalRecord{first, {"old", "killed", "-", 0}, again}))
}
