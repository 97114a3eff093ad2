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

type record struct {
	peer, what, key string
	number          int
}

func newJournal(t *testing.T) journal {
	j := journal{t, filepath.Join(t.TempDir(), "journal")}
	require.NoError(t, os.WriteFile(j.path, nil, 0o600))
	return j
}

func (j journal) read() (records []record) {
	text, err := os.ReadFile(j.path)
	require.NoError(j.t, err)
	for line := range strings.Lines(string(text)) {
		if !strings.HasSuffix(line, "\n") {
			break // it is being written
		}
		var r record
		_, err := fmt.Sscan(line, &r.peer, &r.what, &r.key, &r.number)
		require.NoError(j.t, err, line)
		records = append(records, r)
	}
	return records
}

// markKilled comes before the kill, so that it precedes every takeover.
func (j journal) markKilled(peer string) {
	f, err := os.OpenFile(j.path, os.O_WRONLY|os.O_APPEND, 0)
	require.NoError(j.t, err)
	_, err = fmt.Fprintln(f, peer, "killed - 0")
	require.NoError(j.t, err)
	require.NoError(j.t, f.Close())
}

// delivered returns the highest delivered number of each key.
func delivered(records []record) map[string]int {
	highest := map[string]int{}
	for _, r := range records {
		if r.what == "ok" {
			highest[r.key] = max(highest[r.key], r.number)
		}
	}
	return highest
}

// checkOrder allows repeats, but no call before its predecessor has succeeded.
func checkOrder(records []record) error {
	highest := map[string]int{}
	for i, r := range records {
		switch {
		case r.what == "start" && r.number > highest[r.key]+1:
			return fmt.Errorf("line %d: %v is out of order", i+1, r)
		case r.what == "ok":
			highest[r.key] = max(highest[r.key], r.number)
		}
	}
	return nil
}

// checkExclusive fails if a call starts during another one for its key.
func checkExclusive(records []record) error {
	killed := map[string]bool{}
	for i, r := range records {
		killed[r.peer] = killed[r.peer] || r.what == "killed"
		if r.what != "start" || killed[r.peer] {
			continue
		}
		during, end := untilEnd(r, records[i+1:])
		for _, other := range during {
			if other.what == "start" && other.key == r.key && end != "stalled" {
				return fmt.Errorf("line %d: %v overlaps with %v", i+1, r, other)
			}
		}
	}
	return nil
}

// untilEnd returns the records during a call, and how the call ended.
func untilEnd(call record, later []record) (during []record, end string) {
	for i, r := range later {
		returned := r.key == call.key && r.number == call.number && r.what != "start" && r.what != "hang"
		if r.peer == call.peer && (returned || r.what == "killed") {
			return later[:i], r.what
		}
	}
	return later, ""
}

func TestJournalChecksFindViolations(t *testing.T) {
	t.Parallel()
	first, again := record{"old", "start", "k", 1}, record{"new", "start", "k", 1}
	require.ErrorContains(t, checkOrder([]record{first, {"old", "failed", "k", 1}, {"new", "start", "k", 2}}), "out of order")
	require.ErrorContains(t, checkExclusive([]record{first, again, {"old", "cancelled", "k", 1}}), "overlaps")
	require.ErrorContains(t, checkExclusive([]record{first, {"old", "hang", "k", 1}, again, {"old", "killed", "-", 0}}), "overlaps")
	require.NoError(t, checkExclusive([]record{first, {"old", "killed", "-", 0}, again}))
}
