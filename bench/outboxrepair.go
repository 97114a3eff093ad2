package main

import (
	"context"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	driverevent "go.mongodb.org/mongo-driver/v2/event"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/outbox"
)

// measureRepairQuery times the repair query, which a store runs once a second and with its first claim. Each
// operation creates a store and claims for a handler without deliveries.
func measureRepairQuery(ctx context.Context, b *benchRun, t *testbed, o *outboxDB, r rowSpec) error {
	var clock findTimer
	monitored, err := newTestbed(t.topology, t.uri, options.Client().SetMonitor(clock.monitor()))
	if err != nil {
		return err
	}
	defer monitored.close()
	coll := monitored.rawCollection(o.name, "outbox_events")
	m := measurement{workers: 1, ops: b.size(20, 2), chunks: b.size(10, 1), rounds: b.size(15, 1), metric: medianLatency, variants: []variant{
		{name: "blocked", timedOp: func(ctx context.Context, _ int) (time.Duration, error) {
			s, err := o.newStore(monitored.client)
			if err == nil {
				_, err = s.Claim(ctx, outbox.ClaimOptions{Handlers: []string{"nobody"}})
			}
			return clock.lastDuration("suspect_since"), err
		}},
		{name: "by _id", timedOp: func(ctx context.Context, i int) (time.Duration, error) {
			err := coll.FindOne(ctx, bson.D{{Key: "_id", Value: nthEventID(i)}}).Err()
			return clock.lastDuration("_id"), err
		}},
	}}
	return b.measureRows(ctx, t, m, []rowSpec{r})
}

// findTimer records the duration of the latest find command, by the first field of its filter.
type findTimer struct {
	mu        sync.Mutex
	fields    map[int64]string // filter field by request ID
	durations map[string]time.Duration
}

func (c *findTimer) monitor() *driverevent.CommandMonitor {
	c.fields, c.durations = map[int64]string{}, map[string]time.Duration{}
	return &driverevent.CommandMonitor{
		Started: func(_ context.Context, e *driverevent.CommandStartedEvent) {
			if filter, ok := e.Command.Lookup("filter").DocumentOK(); ok && e.CommandName == "find" {
				if first, err := filter.IndexErr(0); err == nil {
					c.mu.Lock()
					defer c.mu.Unlock()
					c.fields[e.RequestID] = first.Key()
				}
			}
		},
		Succeeded: func(_ context.Context, e *driverevent.CommandSucceededEvent) {
			c.mu.Lock()
			defer c.mu.Unlock()
			if field, ours := c.fields[e.RequestID]; ours {
				c.durations[field] = e.Duration
				delete(c.fields, e.RequestID)
			}
		},
	}
}

func (c *findTimer) lastDuration(field string) time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.durations[field]
}
