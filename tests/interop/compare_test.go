package interop

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
)

// defaultValues are the JSON values that harel assumes for an omitted field. The empty string is not
// included: harel treats an execution with parent_id "" as a child.
var defaultValues = []string{"null", "{}", "[]", "0"}

// nonDefaultFields returns the JSON text of each non-default field of a snapshot or event.
func nonDefaultFields(t *testing.T, snapshot string) map[string]string {
	t.Helper()
	var raw map[string]json.RawMessage
	require.NoError(t, json.Unmarshal([]byte(snapshot), &raw), snapshot)
	fields := map[string]string{}
	for key, text := range raw {
		if !slices.Contains(defaultValues, string(text)) {
			fields[key] = canonicalText(t, text)
		}
	}
	return fields
}

// canonicalText re-encodes a JSON string with Go's escaping, and changes only the line separators of other values.
func canonicalText(t *testing.T, text json.RawMessage) string {
	t.Helper()
	if text[0] != '"' {
		return escapeLineSeparators(string(text))
	}
	var s string
	require.NoError(t, json.Unmarshal(text, &s))
	out, err := json.Marshal(s)
	require.NoError(t, err)
	return string(out)
}

// escapeLineSeparators escapes U+2028 and U+2029, as Go's encoder does even within a json.RawMessage. Python does not.
func escapeLineSeparators(text string) string {
	return strings.NewReplacer("\u2028", `\u2028`, "\u2029", `\u2029`).Replace(text)
}

// requireSameSnapshot checks that two snapshots are exactly equal, except for the ignored fields.
func requireSameSnapshot(t *testing.T, expected, found string, ignored ...string) {
	t.Helper()
	want, have := nonDefaultFields(t, expected), nonDefaultFields(t, found)
	for _, key := range ignored {
		delete(want, key)
		delete(have, key)
	}
	require.Equal(t, want, have)
}

// requireSameDocument compares the values, number types and key order of a JSON object and a document.
func requireSameDocument(t *testing.T, expected json.RawMessage, found bson.Raw) {
	t.Helper()
	want, err := DocumentFromJSON(expected)
	require.NoError(t, err)
	text, err := JSONFromDocument(found)
	require.NoError(t, err)
	have, err := DocumentFromJSON(text)
	require.NoError(t, err)
	require.Equal(t, want, have)
}

func decodeSnapshot(t *testing.T, snapshot string) *Execution {
	t.Helper()
	var exe Execution
	require.NoError(t, json.Unmarshal([]byte(snapshot), &exe))
	return &exe
}

func encodeSnapshot(t *testing.T, exe *Execution) string {
	t.Helper()
	var out bytes.Buffer
	enc := json.NewEncoder(&out)
	enc.SetEscapeHTML(false)
	require.NoError(t, enc.Encode(exe))
	return out.String()
}

func (b *fixture) load(t *testing.T, id string) *Execution {
	t.Helper()
	var exe Execution
	require.NoError(t, b.store.Load(t.Context(), id, &exe))
	return &exe
}

// toRow converts a Summary to harel's listing row, without finished_at.
func toRow(s mongostore.Summary) harelRow {
	return harelRow{
		ID: s.ID, DefinitionID: s.DefinitionID, Status: s.Status, Version: s.Version,
		Outcome: nilIfEmpty(s.Outcome), ActivePath: nilIfEmpty(s.ActivePath), ParentID: nilIfEmpty(s.ParentID),
	}
}

func nilIfEmpty(s string) *string {
	if s == "" {
		return nil
	}
	return &s
}

// requireSameRows compares harel's listing with mongostore's. harel has no finished_at for statuses that only
// mongostore treats as finished.
func requireSameRows(t *testing.T, expected []harelRow, found []mongostore.Summary) {
	t.Helper()
	require.Len(t, found, len(expected))
	for i, row := range found {
		require.NoError(t, row.Err)
		want := expected[i]
		if want.FinishedAt != nil {
			require.Equal(t, *want.FinishedAt, Seconds(row.FinishedAt), row.ID)
		}
		want.FinishedAt = nil
		require.Equal(t, want, toRow(row))
	}
}

func (b *fixture) list(t *testing.T, opts mongostore.ListOptions) (rows []mongostore.Summary) {
	t.Helper()
	opts.Limit = 5
	for row, err := range b.store.All(t.Context(), opts) {
		require.NoError(t, err)
		rows = append(rows, row)
	}
	return rows
}

// requireSamePending returns the pending events and spawns, which must be the same in harel.
func (b *fixture) requireSamePending(t *testing.T) (outbox []mongostore.OutboxEntry, spawns []mongostore.SpawnEntry) {
	t.Helper()
	outbox, err := b.store.PendingOutbox(t.Context(), 0)
	require.NoError(t, err)
	found := []harelOutbox{}
	for _, e := range outbox {
		found = append(found, harelOutbox{Seq: e.Seq, TargetID: nilIfEmpty(e.TargetID), Event: string(e.Event)})
	}
	expected := b.harel.pendingOutbox()
	require.Len(t, found, len(expected))
	for i, e := range expected {
		requireSameSnapshot(t, e.Event, found[i].Event)
		e.Event, found[i].Event = "", ""
		require.Equal(t, e, found[i])
	}

	spawns, err = b.store.PendingSpawns(t.Context(), 0)
	require.NoError(t, err)
	expectedSpawns := b.harel.pendingSpawns()
	require.Len(t, spawns, len(expectedSpawns))
	for i, e := range expectedSpawns {
		s := spawns[i]
		requireSameDocument(t, e.Context, s.Input)
		require.Equal(t, e, harelSpawn{Seq: s.Seq, ParentID: s.ParentID, ChildID: s.ChildID, RootPath: s.RootPath, Context: e.Context})
	}
	return outbox, spawns
}

// farFuture is a Unix time by which every timer in these tests is due.
const farFuture = 1e10

// requireSameTimers checks that harel and mongostore report exactly the same due timers, and returns them.
func (b *fixture) requireSameTimers(t *testing.T, now float64) []mongostore.Timer {
	t.Helper()
	due, err := b.store.DueTimers(t.Context(), TimeOf(now), 0)
	require.NoError(t, err)
	ids := []string{}
	for _, timer := range due {
		ids = append(ids, timer.EntryID())
	}
	expected := []string{}
	for _, d := range b.harel.dueTimers(now) {
		expected = append(expected, d.entryID())
	}
	require.ElementsMatch(t, expected, ids)
	for i := 1; i < len(due); i++ {
		require.False(t, due[i].FireAt.Before(due[i-1].FireAt), "timers must be sorted by FireAt")
	}
	return due
}

// requireSameTrace checks that harel and mongostore read the same trace, and returns its steps.
func (b *fixture) requireSameTrace(t *testing.T, id string) []bson.Raw {
	t.Helper()
	var steps []bson.Raw
	require.NoError(t, b.store.ReadTrace(t.Context(), id, &steps))
	expected := b.harel.readTrace(id)
	require.Len(t, steps, len(expected), id)
	for i, step := range expected {
		requireSameDocument(t, step, steps[i])
	}
	return steps
}
