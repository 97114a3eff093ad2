package mongotest

import (
	"context"
	"runtime"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// The test is not parallel, because it provokes the race by using one processor, on which the goroutine that was woken last runs first.
func TestCutDuringAHeartbeatClearsThePoolOnce(t *testing.T) {
	SkipIfShort(t, "waits for a heartbeat")
	server := Standalone(t)
	_, db := server.Database(t)
	p := NewProxy(t, server.Addr(t))
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	commandFailed, failCommand := context.WithCancel(t.Context())
	defer failCommand()
	nextHeartbeatStarted, startNextHeartbeat := context.WithCancel(t.Context())
	defer startNextHeartbeat()
	answered := make(chan struct{})
	var shouldHold atomic.Bool
	var clears atomic.Int64
	monitor := preventSecondPoolClear()
	record := monitor.ServerHeartbeatSucceeded
	monitor.ServerHeartbeatSucceeded = func(e *event.ServerHeartbeatSucceededEvent) {
		if record(e); shouldHold.Swap(false) {
			answered <- struct{}{}
			<-commandFailed.Done()
		}
	}
	monitor.ServerHeartbeatStarted = func(*event.ServerHeartbeatStartedEvent) {
		if commandFailed.Err() != nil {
			startNextHeartbeat()
		}
	}
	client := Connect(t, p.URI(), options.Client().SetRetryReads(false).SetServerMonitor(monitor).
		SetMonitor(&event.CommandMonitor{Failed: func(context.Context, *event.CommandFailedEvent) {
			failCommand()
			Receive(t, nextHeartbeatStarted.Done(), "the next heartbeat")
		}}).
		SetPoolMonitor(&event.PoolMonitor{Event: func(e *event.PoolEvent) {
			if e.Type == event.ConnectionPoolCleared {
				clears.Add(1)
			}
		}}))
	find := func() error { return client.Database(db).Collection("c").FindOne(t.Context(), bson.D{}).Err() }
	require.ErrorIs(t, find(), mongo.ErrNoDocuments)
	shouldHold.Store(true)
	Receive(t, answered, "a heartbeat")

	p.OnReply(Once(Cut, "find"))
	require.True(t, mongo.IsNetworkError(find()))

	require.ErrorIs(t, find(), mongo.ErrNoDocuments)
	require.EqualValues(t, 1, clears.Load())
}
