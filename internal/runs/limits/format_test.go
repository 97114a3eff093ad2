package limits

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// These tests pin the stored form of a limit. A new member may be added; no other may change.

func TestSnapshotBytesDoNotChange(t *testing.T) {
	l := &limitState{Header: mongostore.Header{ID: "l", Version: 1}}
	l.deriveHeader()
	require.Equal(t, `{"id":"l","definition_id":"limit","status":"UNDECLARED","version":1}`, encodeAsStored(t, l))
	l.Declared = &Quotas{}
	l.deriveHeader()
	require.Equal(t, `{"id":"l","definition_id":"limit","status":"IDLE","version":1,"declared":{}}`, encodeAsStored(t, l))

	l.Declared = &Quotas{Total: Quota{Concurrency: 2}, PerKey: Quota{Rate: 3, Per: time.Second}}
	l.Overrides = map[string]Quota{"": {Concurrency: -1}, "a": {}}
	l.Holders = []holder{{Ticket: "t1", Run: "r", Key: "a", Version: 4, IsRated: true}, {Ticket: "t2", Run: "s", Version: 5}}
	l.Starts, l.KeyStarts = startCountsByTime{{6, 7}}, map[string]startCountsByTime{"a": {{8, 9}}}
	l.Rounds = map[string]roundRobinPosition{"-1": {Key: "a", Newest: "t3"}}
	l.WakeAt, l.PassedAt = epoch.Add(time.Hour), epoch
	l.deriveHeader()
	const full = `{"id":"l","definition_id":"limit","status":"BUSY","version":1,
		"declared":{"total":{"concurrency":2},"per_key":{"rate":3,"per":1000000000}},"overrides":{"":{"concurrency":-1},"a":{}},
		"holders":[{"ticket":"t1","run":"r","key":"a","version":4,"rated":true},{"ticket":"t2","run":"s","version":5}],
		"starts":[[6,7]],"key_starts":{"a":[[8,9]]},"rounds":{"-1":{"key":"a","newest":"t3"}},
		"wake_at":"2024-01-01T01:00:00Z","passed_at":"2024-01-01T00:00:00Z"}`
	require.Equal(t, strings.ReplaceAll(full, "\n\t\t", ""), encodeAsStored(t, l))
}

func TestSplitLimitDoesNotChange(t *testing.T) {
	l := &limitState{
		Header: mongostore.Header{ID: "l", Version: 1}, Declared: &Quotas{}, IsSplit: true, Stamp: 2,
		Holders: []holder{{IsKeyRated: true}}, LongestPer: longestPeriods{3, 4, epoch}, Sweep: sweepPosition{epoch, "a", "t", "b"},
	}
	l.deriveHeader()
	require.JSONEq(t, `{"id":"l","definition_id":"limit","status":"SPLIT","version":1,"declared":{},"split":true,"stamp":2,
		"holders":[{"ticket":"","run":"","version":0,"key_rated":true}],
		"longest_per":{"total":3,"per_key":4,"changed_at":"2024-01-01T00:00:00Z"},
		"sweep":{"at":"2024-01-01T00:00:00Z","holder_key":"a","holder_ticket":"t","starts_key":"b"}}`, encodeAsStored(t, l))
}

func TestTicketsFieldDoesNotChange(t *testing.T) {
	asJSON := func(tickets ...runformat.IssuedTicket) string {
		text, err := bson.MarshalExtJSON(bson.Raw(Field(tickets)), false, false)
		require.NoError(t, err)
		return string(text)
	}
	require.JSONEq(t, `{"states":{}}`, asJSON())

	keyed, plain := runformat.Ticket{Limit: "l", Key: "a", Priority: -1}, runformat.Ticket{Limit: "m"}
	require.JSONEq(t, `{"states":{"t1":"begun","t2":"waiting","t3":"waiting","t4":"waiting","t5":"admitted"},"held":["m","runs"],"own":"t1",
		"limit":"l","priority":-1,"key":"a","first":"t2","waiting":["t2","t4"],"count":2,
		"others":[{"limit":"m","priority":0,"key":[""],"first":"t3","waiting":["t3"],"count":1}]}`, asJSON(
		runformat.IssuedTicket{ID: "t5", Call: "step e", Ticket: plain, State: runformat.TicketAdmitted},
		runformat.IssuedTicket{ID: "t4", Call: "step d", Ticket: keyed, State: runformat.TicketWaiting},
		runformat.IssuedTicket{ID: "t3", Call: "step c", Ticket: plain, State: runformat.TicketWaiting},
		runformat.IssuedTicket{ID: "t2", Call: "step b", Ticket: keyed, State: runformat.TicketWaiting},
		runformat.IssuedTicket{ID: "t1", Ticket: runformat.Ticket{Limit: "runs"}, State: runformat.TicketBegun},
	))
}

func TestTicketIDsSortByTimeAndThenByIssue(t *testing.T) {
	later, first, second := NewTicketID(epoch.Add(time.Millisecond)), NewTicketID(epoch), NewTicketID(epoch)
	require.IsIncreasing(t, []string{first, second, later})
	require.Regexp(t, `^018cc251f400[0-9a-f]{18}$`, first)
	require.Equal(t, epoch, IssuedAt(first))
	require.Zero(t, IssuedAt("damaged"))
}
