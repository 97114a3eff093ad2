package admin_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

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
