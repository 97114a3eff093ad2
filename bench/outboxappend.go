package main

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongotest"
	"github.com/execstore/mongostore/outbox"
)

// outboxAppendBenchmark counts the commands of one large transaction.
func outboxAppendBenchmark() benchmark {
	const limit = 10
	r := rowSpec{name: "outbox/append/20k", unit: "commands", better: lowerIsBetter, ours: "commands", baseline: "allowed", targetOn: map[string]float64{replicaset: 1}, deterministic: true,
		note: "20,000 events of 1 KB in one transaction, with 1 or 20,000 keys, whichever sends more commands; baseline: a limit of 10"}
	return benchmark{rows: []rowSpec{r}, topologies: []string{replicaset}, run: func(ctx context.Context, b *benchRun, t *testbed, rows []rowSpec) error {
		var sent mongotest.Commands
		monitored, err := newTestbed(t.topology, t.uri, options.Client().SetMonitor(sent.Monitor()))
		if err != nil {
			return err
		}
		defer monitored.close()
		o, err := openOutbox(ctx, monitored, "append")
		if err != nil {
			return err
		}
		defer o.drop()
		r, n, worst := rows[0], b.size(20_000, 200), 0
		for _, keys := range []int{1, n} {
			msgs := make([]outbox.Message, n)
			for i := range msgs {
				msgs[i] = outbox.Message{ID: newID(), Type: outboxEventType, Key: fmt.Sprintf("%d-%d", keys, i%keys), Payload: sampleText(1000), Handlers: []string{outboxHandler}}
			}
			sent.Reset()
			start := time.Now()
			err := o.store.Transaction(ctx, func(ctx context.Context) error { return o.store.Append(ctx, msgs...) })
			if err != nil {
				return err
			}
			commands := len(sent.Names())
			worst = max(worst, commands)
			r.note += fmt.Sprintf("; %d keys: %d commands, %.1f s", keys, commands, time.Since(start).Seconds())
		}
		b.reportCount(t, r, "commands", float64(worst), limit)
		return nil
	}}
}
