package flow

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// These texts pin the names and the order of the stored members. A new member may be added; no other may change.
const (
	minimalSnapshot = `{"id":"r","definition_id":"","status":"","version":0,"generation":"000000000000000000000000","input":{}}`

	// sparseSnapshot has an empty value of each nested type.
	sparseSnapshot = `{"id":"r","definition_id":"","status":"","version":0,"generation":"000000000000000000000000","input":{},
		"calls":{"c":{}},"failure":{"calls":[{}],"outcome":""},"result":{"binary":""},"signals":[{"number":0,"name":"","payload":{}}],
		"parent":{"generation":"000000000000000000000000","seq":1,"started_at":"0001-01-01T00:00:00Z"},
		"busy_periods":[{"from":"0001-01-01T00:00:00Z","until":"0001-01-01T00:00:00Z"}]}`

	fullSnapshot = `{"id":"r","definition_id":"order","parent_id":"p","status":"RETRYING","outcome":"down","active_path":"step ship",
		"version":1,"generation":"010000000000000000000000","input":{"json":"21","binary":"YQ==","is_json":true},"inherited_cancel":true,
		"calls":{"step ship":{"since":"2024-01-01T00:00:00Z","until":"2024-01-02T00:00:00Z","attempts":2,"error":"e","signal":"s",
		"cancelled":true,"pending":true,"interrupted":true,"must_finish":true}},
		"blocked":{"pending":true},"failed_steps":["pay"],"resumes":{"pay":4},
		"failure":{"calls":[{"step":"a","child":"b","queue":"c"}],"outcome":"o"},"resumed_children":{"b":5},"result":{"json":"42"},
		"signals":[{"number":6,"name":"note","payload":{"json":"1"},"at":"2024-01-03T00:00:00Z","error":"bad"}],
		"dropped_signals":[{"number":7,"name":"old","payload":{}}],"last_signal":8,"cancel":true,"wakeups":9,"retry_requests":10,
		"labels":{"shop":"eu"},"carried":{"trace":"t"},
		"parent":{"queue":"q","generation":"020000000000000000000000","seq":11,"started_at":"2024-01-04T00:00:00Z","resumes":12},
		"clean_version":13,
		"busy_periods":[{"from":"2024-01-05T00:00:00Z","until":"2024-01-06T00:00:00Z","paused_at":"2024-01-07T00:00:00Z"}]}`

	// ticketsSnapshot has a full and an empty ticket.
	ticketsSnapshot = `{"id":"r","definition_id":"","status":"","version":0,"generation":"000000000000000000000000","input":{},
		"ticket":{"limit":"l","key":"k","priority":-1},
		"tickets":[{"id":"t1","call":"step ship","limit":"l","key":"k","priority":-1,"state":"begun","rated":true,"may_have_begun":true},
		{"id":"","limit":"","state":""}],"ancestor_limits":["q/m"]}`

	// stoppingSnapshot has the members for delays, deadlines, attached children, Select, Map and reruns.
	stoppingSnapshot = `{"id":"r","definition_id":"","status":"","version":0,"generation":"000000000000000000000000","input":{},
		"calls":{"c":{"select":"s"}},"child_queues":[""],"children_cancelled":true,"children_abandoned":true,
		"maps":{"map m":{"begun":2,"stopped":true,"cancelled":true}},
		"signals_before":3,"signals":[{"number":0,"name":"","payload":{},"starts":true,"after_cancel":true}],
		"parent":{"generation":"000000000000000000000000","seq":0,"started_at":"0001-01-01T00:00:00Z","attached":true,"compensates":true,
		"deadline":"2024-01-01T00:00:00Z","cancelled":true},"restarts":5,
		"start_at":"2024-01-01T00:00:00Z","timeout":4,"deadline":"2024-01-01T00:00:00Z",
		"timed_out":true,"has_old_tickets":true}`

	// noMoreTicketsSnapshot keeps an empty list, which shows that the document has the field tickets.
	noMoreTicketsSnapshot = `{"id":"r","definition_id":"","status":"","version":0,"generation":"000000000000000000000000","input":{},
		"tickets":[]}`
)

func newFullRun() *run {
	day := func(n int) time.Time { return time.Date(2024, 1, n, 0, 0, 0, 0, time.UTC) }
	r := &run{Header: mongostore.Header{
		ID: "r", DefinitionID: "order", ParentID: "p", Status: "RETRYING", Outcome: "down", ActivePath: "step ship", Version: 1,
	}}
	r.Generation, r.Input, r.InheritedCancel = bson.ObjectID{1}, payload{JSON: "21", Binary: []byte("a"), IsJSON: true}, true
	r.Calls = map[string]callState{"step ship": {
		Since: day(1), Until: day(2), Attempts: 2, Error: "e", Signal: "s",
		Cancelled: true, Pending: true, Interrupted: true, MayRepeat: true,
	}}
	r.Blocked.Pending, r.FailedSteps, r.Resumes = true, []string{"pay"}, map[string]int{"pay": 4}
	r.Failure.Calls, r.Failure.Outcome = []stepOrChildRef{{Step: "a", Child: "b", Queue: "c"}}, "o"
	r.ResumedChildren, r.Result = map[string]int{"b": 5}, payload{JSON: "42"}
	r.Signals = []signal{{Number: 6, Name: "note", Payload: payload{JSON: "1"}, At: day(3), Error: "bad"}}
	r.DroppedSignals = []signal{{Number: 7, Name: "old"}}
	r.LastSignal, r.Cancel, r.Wakeups, r.RetryRequests = 8, true, 9, 10
	r.Labels, r.Carried = map[string]string{"shop": "eu"}, map[string]string{"trace": "t"}
	r.Parent.Queue, r.Parent.Generation, r.Parent.Seq, r.Parent.StartedAt, r.Parent.Resumes = "q", bson.ObjectID{2}, 11, day(4), 12
	r.CleanVersion, r.BusyPeriods = 13, []busyPeriod{{From: day(5), Until: day(6), PausedAt: day(7)}}
	return r
}

func newStoppingRun() *run {
	r, day := &run{Header: mongostore.Header{ID: "r"}}, time.Date(2024, 1, 1, 0, 0, 0, 0, time.UTC)
	r.Calls, r.ChildQueues, r.ChildrenCancelled = map[string]callState{"c": {Select: "s"}}, []string{""}, true
	r.Maps, r.SignalsBefore = map[string]runformat.MapState{"map m": {Begun: 2, Stopped: true, Cancelled: true}}, 3
	r.ChildrenAbandoned, r.Restarts = true, 5
	r.Signals = []signal{{Starts: true, AfterCancel: true}}
	r.Parent = runformat.ParentLink{Attached: true, Compensates: true, Deadline: day, Cancelled: true}
	r.StartAt, r.Timeout, r.Deadline, r.TimedOut, r.HasOldTickets = day, 4, day, true, true
	return r
}

func TestSnapshotBytesDoNotChange(t *testing.T) {
	minimal := run{Header: mongostore.Header{ID: "r"}}
	sparse := minimal
	sparse.Calls, sparse.Failure.Calls, sparse.Result.Binary = map[string]callState{"c": {}}, []stepOrChildRef{{}}, []byte{}
	sparse.Signals, sparse.Parent.Seq, sparse.BusyPeriods = []signal{{}}, 1, []busyPeriod{{}}
	ticketed := minimal
	ticketed.Ticket, ticketed.AncestorLimits = runformat.Ticket{Limit: "l", Key: "k", Priority: -1}, []string{"q/m"}
	ticketed.Tickets = []ticket{
		{ID: "t1", Call: "step ship", Ticket: ticketed.Ticket, State: runformat.TicketBegun, IsRated: true, MayHaveBegun: true}, {},
	}
	released := minimal
	released.Tickets = []ticket{}

	for want, r := range map[string]*run{
		minimalSnapshot: &minimal, sparseSnapshot: &sparse, fullSnapshot: newFullRun(),
		ticketsSnapshot: &ticketed, noMoreTicketsSnapshot: &released, stoppingSnapshot: newStoppingRun(),
	} {
		data, err := json.Marshal(r)
		require.NoError(t, err)
		require.Equal(t, strings.ReplaceAll(want, "\n\t\t", ""), string(data))
	}
}
