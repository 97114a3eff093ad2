package admin_test

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

func TestExecutionIDOfEntryID(t *testing.T) {
	for id, want := range map[string]string{
		"outbox:o-1:12": "o-1", "spawn:a:b:12": "a:b", "timeout:o-1:pay/wait:1797737894.35": "o-1", "timeout:a:b:c:d:1e+16:1": "a:b",
		"Outbox:o-1:12": "o-1", "outbox:o-1:12.": "o-1",
		"": "", "outbox": "", "outbox:": "", "outbox:1": "", "timeout:1": "", "timeout:a:b:1.0:99": "",
		"timeout:a:b:1.0:9223372036854775807": "",
	} {
		require.Equal(t, want, admin.ExecutionIDOfEntryID(id), id)
	}
}

func TestEntryIDLeadsToItsExecution(t *testing.T) {
	for _, id := range []string{"o", "a:b", "a:1", ":"} {
		for _, e := range []mongostore.Entry{
			mongostore.OutboxEntry{ExecutionID: id, Seq: 1}, mongostore.SpawnEntry{ParentID: id, Seq: 1},
			mongostore.Timer{ExecutionID: id, Path: "p", FireAt: time.Unix(1e9, 0)},
			mongostore.Timer{ExecutionID: id, Path: "p:2:", FireAt: time.Unix(1e9, 5e8)},
		} {
			require.Equal(t, id, admin.ExecutionIDOf(e))
			require.Equal(t, id, admin.ExecutionIDOfEntryID(e.EntryID()), e.EntryID())
		}
	}
}

func TestManualCause(t *testing.T) {
	for lastError, want := range map[string]string{
		"": "by hand", "503": "by hand: 503", "by hand": "by hand", "by hand: 503": "by hand: 503", "not by hand": "by hand: not by hand",
	} {
		require.EqualError(t, admin.ManualCause("by hand", lastError), want)
	}
}

func TestPendingEntriesAreInDeliveryOrder(t *testing.T) {
	in := &mongostore.Inspection{
		Timers: []mongostore.Timer{{Path: "t"}}, Outbox: []mongostore.OutboxEntry{{Seq: 1}, {Seq: 2}}, Spawns: []mongostore.SpawnEntry{{Seq: 3}},
	}
	require.Equal(t, []mongostore.Entry{in.Spawns[0], in.Outbox[0], in.Outbox[1], in.Timers[0]}, admin.PendingEntries(in))
	require.Empty(t, admin.PendingEntries(&mongostore.Inspection{}))
}

func fieldsOf(t *testing.T, step bson.D) []bson.RawElement {
	t.Helper()
	raw, err := bson.Marshal(step)
	require.NoError(t, err)
	fields, err := bson.Raw(raw).Elements()
	require.NoError(t, err)
	return fields
}

func TestParseStepTime(t *testing.T) {
	at := time.UnixMilli(1_700_000_000_123)
	for _, c := range []struct {
		name  string
		value any
		want  time.Time
	}{
		{"at", at, at}, {"timestamp", 1_700_000_000.123, at}, {"Time", at.UnixMilli(), at}, {"TS", at.UnixMicro(), at},
		{"when", at.UnixNano(), at}, {"at", int32(1e9), time.Unix(1e9, 0)}, {"at", 1e11, time.Unix(1e11, 0)},
		{name: "at", value: 1e9 - 1}, {name: "at", value: 5e11}, {name: "at", value: 5e13}, {name: "at", value: math.NaN()},
		{name: "at", value: "2023-11-14"}, {name: "cents", value: at.Unix()}, {name: "deadline", value: at},
	} {
		got := admin.ParseStepTime(fieldsOf(t, bson.D{{Key: c.name, Value: c.value}})[0])
		require.True(t, c.want.Equal(got), "%s=%v: %v", c.name, c.value, got)
	}
}

func TestFindStepTimePrefersATimestampToAnotherDate(t *testing.T) {
	text, date, stamp := bson.E{Key: "at", Value: "x"}, bson.E{Key: "due", Value: time.Unix(2e9, 0)}, bson.E{Key: "ts", Value: 1e9}
	for _, c := range []struct {
		step  bson.D
		index int
		want  time.Time
	}{
		{bson.D{text}, -1, time.Time{}}, {bson.D{text, date, date}, 1, time.Unix(2e9, 0)}, {bson.D{text, date, stamp}, 2, time.Unix(1e9, 0)},
		{bson.D{{Key: "unset", Value: time.Time{}}, date}, 1, time.Unix(2e9, 0)},
	} {
		index, at := admin.FindStepTime(fieldsOf(t, c.step))
		require.Equal(t, c.index, index)
		require.True(t, c.want.Equal(at), at)
	}
}
