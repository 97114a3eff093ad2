package store_test

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
)

// checkInvariants checks the invariants of every document in the test's database. It runs when a test ends,
// unless the test has written documents directly.
func (b *bundle) checkInvariants(t *testing.T) {
	cursor, err := b.executions.Find(context.Background(), bson.D{})
	require.NoError(t, err)
	var docs []bson.Raw
	require.NoError(t, cursor.All(context.Background(), &docs))
	seen := map[string]map[int64]bool{"outbox": {}, "spawns": {}}
	for _, doc := range docs {
		if doc.Lookup("data").Type == 0 {
			checkTrace(t, doc)
			continue // created by AppendTrace before the first commit
		}
		checkShape(t, doc)
		checkVersion(t, doc)
		checkTrace(t, doc)
		b.checkDueTimes(t, doc)
		checkLease(t, doc)
		for field := range seen {
			checkSequenceNumbers(t, doc, field, seen[field])
		}
	}
}

func checkShape(t *testing.T, doc bson.Raw) {
	for field, kind := range map[string]bson.Type{
		"outbox": bson.TypeArray, "spawns": bson.TypeArray, "trace": bson.TypeArray, "processed": bson.TypeArray,
		"timers": bson.TypeEmbeddedDocument, "commits": bson.TypeEmbeddedDocument,
		"status": bson.TypeString, "outcome": bson.TypeString, "active_path": bson.TypeString, "definition_id": bson.TypeString,
		"updated_at": bson.TypeDouble,
	} {
		require.Equal(t, kind, doc.Lookup(field).Type, "%s of %s", field, doc)
	}
	parent := doc.Lookup("parent_id")
	require.Contains(t, []bson.Type{bson.TypeNull, bson.TypeString}, parent.Type)
	for _, field := range []string{"finished_at", "due_at", "timer_at", "stuck_at", "seq_hi"} {
		require.NotEqual(t, bson.TypeNull, doc.Lookup(field).Type, "%s of %s", field, doc)
	}
	if held := doc.Lookup("labels"); held.Type != 0 {
		require.NotEmpty(t, arrayStrings(t, doc, "labels"), "labels of %s", doc)
		require.IsIncreasing(t, arrayStrings(t, doc, "labels"), "labels of %s", doc)
	}
	ids := map[string]bool{}
	for _, v := range arrayValues(t, doc, "processed") {
		require.False(t, ids[v.StringValue()], "duplicate processed event ID: %s", v)
		ids[v.StringValue()] = true
	}
}

func checkVersion(t *testing.T, doc bson.Raw) {
	version := doc.Lookup("version").AsInt64()
	require.Positive(t, version)
	slot := doc.Lookup("commits", strconv.FormatInt(version%8, 10)).ObjectID()
	require.EqualValues(t, version, binary.BigEndian.Uint32(slot[:4]), "version in the current commit slot")
	text, ok := doc.Lookup("data").StringValueOK()
	if !ok {
		return // not a JSON snapshot
	}
	var head struct {
		ID      string `json:"id"`
		Status  string `json:"status"`
		Version int64  `json:"version"`
	}
	require.NoError(t, json.Unmarshal([]byte(text), &head))
	require.Equal(t, version, head.Version, "data of %s", doc)
	require.Equal(t, doc.Lookup("_id").StringValue(), head.ID)
	require.Equal(t, doc.Lookup("status").StringValue(), head.Status)
}

func checkTrace(t *testing.T, doc bson.Raw) {
	next := int64(0)
	for _, v := range arrayValues(t, doc, "trace") {
		index := v.Document().Lookup("index").AsInt64()
		require.GreaterOrEqual(t, index, next, "trace of %s", doc)
		next = index + 1
	}
	stored, _ := doc.Lookup("trace_next").AsInt64OK() // 0 if harel wrote the document
	require.GreaterOrEqual(t, stored, next, "trace_next of %s", doc)
}

// checkDueTimes checks that timer_at and due_at are no later than the pending entries require.
func (b *bundle) checkDueTimes(t *testing.T, doc bson.Raw) {
	if isPaused(doc) {
		require.Equal(t, bson.TypeDouble, doc.Lookup("due_at").Type, "due_at of %s", doc)
		return
	}
	elements, err := doc.Lookup("timers").Document().Elements()
	require.NoError(t, err)
	hasPending := len(arrayValues(t, doc, "outbox")) > 0 || len(arrayValues(t, doc, "spawns")) > 0
	leasedUntil, _ := doc.Lookup("lease", "until").DoubleOK() // nothing is due before the lease or backoff ends
	retry, _ := doc.Lookup("lease", "retry_at").DoubleOK()
	timerRetry, _ := doc.Lookup("lease", "timer", "until").DoubleOK()
	for _, e := range elements {
		fire := e.Value().Double()
		require.LessOrEqual(t, doc.Lookup("timer_at").Double(), fire, "timer_at of %s", doc)
		require.LessOrEqual(t, doc.Lookup("due_at").Double(), max(fire, leasedUntil, timerRetry), "due_at of %s", doc)
	}
	if hasPending {
		require.LessOrEqual(t, doc.Lookup("due_at").Double(), max(seconds(b.clock.Now()), leasedUntil, retry), "due_at of %s", doc)
	}
}

func isPaused(doc bson.Raw) bool { return doc.Lookup("paused_at").Type != 0 }

// checkLease checks the lease, which has no token during a backoff, and that dead_at is set only with dead
// letters.
func checkLease(t *testing.T, doc bson.Raw) {
	if lease := doc.Lookup("lease"); lease.Type != 0 && lease.Type != bson.TypeNull {
		require.Equal(t, bson.TypeDouble, doc.Lookup("lease", "until").Type, "lease of %s", doc)
		attempts, _ := doc.Lookup("lease", "attempts").AsInt64OK()
		untried := doc.Lookup("lease", "carry").Type != 0 || doc.Lookup("lease", "timer").Type != 0 // the lease scope ran out of time, or only a timer is failing
		require.True(t, attempts > 0 || untried || doc.Lookup("lease", "revoked_until").Type != 0, "lease of %s", doc)
		token := doc.Lookup("lease", "token")
		require.True(t, token.Type == 0 || token.StringValue() != "", "lease of %s", doc)
	}
	dead := len(arrayValues(t, doc, "dead")) > 0
	require.Equal(t, dead, doc.Lookup("dead_at").Type == bson.TypeDouble, "dead_at of %s", doc)
	require.Equal(t, dead, doc.Lookup("dead").Type == bson.TypeArray, "dead of %s", doc)
}

func checkSequenceNumbers(t *testing.T, doc bson.Raw, field string, seen map[int64]bool) {
	last := int64(0)
	for _, v := range arrayValues(t, doc, field) {
		seq := v.Document().Lookup("seq").AsInt64()
		require.Greater(t, seq, last, "%s of %s", field, doc)
		require.False(t, seen[seq], "duplicate sequence number in %s: %d", field, seq)
		seen[seq], last = true, seq
	}
}
