package runformat_test

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/storage/runformat"
)

func TestParseReadsTheFieldsThatFlowStores(t *testing.T) {
	value := runformat.Payload{JSON: "1", Binary: []byte("b"), IsJSON: true}
	stored := struct {
		Status  string `json:"status"`
		Outcome string `json:"outcome"`
		runformat.State
	}{runformat.Failed, "down", runformat.State{
		GenerationState: runformat.GenerationState{
			Generation: bson.NewObjectID(), Input: value, FailedSteps: []string{"ship"}, ChildQueues: []string{"q"},
			Calls:   map[string]runformat.CallState{"signal go#1": {Since: time.Now(), Signal: "go", Pending: true}},
			Failure: runformat.Failure{Calls: []runformat.FailedCall{{Step: "ship"}}, Outcome: "down"},
			Blocked: runformat.CallState{Pending: true},
		},
		Result: value, Signals: []runformat.Signal{{Name: "note", Payload: value}}, Cancel: true, Parent: runformat.ParentLink{Queue: "q"},
		TimedOut: true, Tickets: []runformat.IssuedTicket{{ID: "t", State: runformat.TicketWaiting}}, Workflows: []string{"a", "b"},
	}}
	data, err := json.Marshal(stored)
	require.NoError(t, err)

	s := runformat.Parse(data)

	for _, field := range reflect.VisibleFields(reflect.TypeOf(s)) {
		require.False(t, reflect.ValueOf(s).FieldByIndex(field.Index).IsZero(), field.Name)
	}
	require.Equal(t, "note", s.Signals[0].Name)
	require.Equal(t, value, s.Signals[0].Payload)
	require.Equal(t, stored.Tickets, s.Tickets)
	require.Equal(t, []string{"go"}, s.AwaitedSignals())
}

func TestParseReadsTheFieldsAfterADamagedOne(t *testing.T) {
	const intact = `"calls":{"signal go#1":{"since":"never","until":1,"signal":"go","pending":true}},"cancel":true,"parent":{"queue":"q"}`
	for _, damaged := range []string{
		`"generation":1`, `"status":1`, `"input":[]`, `"result":{"binary":"?"}`, `"signals":[{"at":"never"}]`, `"blocked":{"since":1}`,
		`"parent":{"generation":"x","started_at":1}`, `"busy_periods":[{"from":1}]`, `"failure":{"calls":[1]}`,
	} {
		s := runformat.Parse([]byte("{" + damaged + "," + intact + "}"))
		require.Equal(t, []string{"go"}, s.AwaitedSignals(), damaged)
		require.True(t, s.Cancel, damaged)
		require.Equal(t, "q", s.Parent.Queue, damaged)
	}
	require.Zero(t, runformat.Parse([]byte("{"+intact)))
}

func TestAwaitedSignalsAreThoseOfPendingCalls(t *testing.T) {
	calls := []string{
		`"signal b#1":{"signal":"b","pending":true}`, `"signal b#2":{"signal":"b","pending":true}`,
		`"signal a#1":{"signal":"a","pending":true}`, `"signal c#1":{"signal":"c"}`, `"sleep d":{"pending":true}`,
	}
	require.Equal(t, []string{"a", "b"}, runformat.Parse([]byte(`{"calls":{`+strings.Join(calls, ",")+`}}`)).AwaitedSignals())
}
