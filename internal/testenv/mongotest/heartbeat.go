package mongotest

import (
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/event"
)

// heartbeatCancelDelay lets a goroutine that is already runnable set a flag.
const heartbeatCancelDelay = 250 * time.Millisecond

// preventSecondPoolClear returns a monitor with which one lost connection clears the driver's pool only once.
//
// After a network error, the driver clears the pool, and wakes a goroutine that marks the heartbeat's connection as cancelled and
// closes it. If a heartbeat is answered just then, it makes the server selectable again, and the next heartbeat can start before the
// mark is set. The close fails that one, which clears the pool again. A command that has selected the server in between fails with
// "pool was cleared", and the driver does not retry it: a second fault, which the test has not injected.
//
// The monitor delays the next heartbeat in that rare case. It cannot wait for the close, which never comes if the goroutine missed
// its wake-up.
func preventSecondPoolClear() *event.ServerMonitor {
	var wasAwaited sync.Map // by address; the first heartbeat of a new connection is not awaited
	return &event.ServerMonitor{
		ServerHeartbeatSucceeded: func(e *event.ServerHeartbeatSucceededEvent) { wasAwaited.Store(e.Reply.Addr, e.Awaited) },
		ServerDescriptionChanged: func(e *event.ServerDescriptionChangedEvent) {
			hadNetworkError := e.PreviousDescription.TopologyVersionProcessID.IsZero() // unlike a step-down, it erases the version
			if awaited, _ := wasAwaited.Load(e.Address); awaited == true && hadNetworkError && e.NewDescription.Kind != "Unknown" {
				time.Sleep(heartbeatCancelDelay)
			}
		},
	}
}
