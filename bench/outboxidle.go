package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// outboxIdleBenchmark counts the commands per second of an idle bus.
func outboxIdleBenchmark() benchmark {
	const limit = 3
	r := rowSpec{name: "outbox/idle", unit: "commands/s", better: lowerIsBetter, ours: "ours", baseline: "allowed", targetOn: map[string]float64{replicaset: 1},
		note: "an idle bus with default settings and 4 handlers; baseline: a limit of 3"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		var sent mongotest.Commands
		monitored, err := newTestbed(t.topology, t.uri, options.Client().SetMonitor(sent.Monitor()))
		if err != nil {
			return err
		}
		defer monitored.close()
		o, err := openOutbox(ctx, monitored, "idle")
		if err != nil {
			return err
		}
		defer o.drop()
		bus, err := outbox.NewBus(o.store, outbox.BusConfig{})
		if err != nil {
			return err
		}
		for i := range 4 {
			handle := func(context.Context, outbox.Event[orderPaid]) error { return nil }
			if err := outbox.Subscribe(bus, fmt.Sprintf("handler-%d", i), handle, outbox.SubscribeOptions{}); err != nil {
				return err
			}
		}
		running, stop := context.WithCancel(ctx)
		ended := make(chan error, 1)
		go func() { ended <- bus.Run(running) }()
		time.Sleep(time.Duration(b.size(5, 1)) * time.Second)
		sent.Reset()
		span := time.Duration(b.size(20, 1)) * time.Second
		time.Sleep(span)
		n := len(sent.Names())
		stop()
		if err := <-ended; err != nil {
			return err
		}
		b.reportCount(t, rows[0], "ours", float64(n)/span.Seconds(), limit)
		return nil
	}}
}
