package flowload

import (
	"context"
	"crypto/rand"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/flow"
)

const (
	signalName  = "paid"
	requestName = "double"
)

func awaitSignal(c *flow.Context, _ jobs.Payload) (int, error) {
	payload, err := flow.WaitForSignal[jobs.Payload](c, signalName, 0)
	return payload.Cents, err
}

func (w *workflows) signalAndExpect(id string, handle *flow.Handle[int], want int) jobs.Call {
	return func(ctx context.Context) error {
		if err := w.engine.Signal(ctx, id, signalName, jobs.SamplePayload, ""); err != nil {
			return err
		}
		return expectResult(ctx, handle, want)
	}
}

func double(n int) int { return 2 * n }

func answerForever(c *flow.Context, _ jobs.Payload) (int, error) {
	for {
		err := flow.Answer(c, requestName, 0, double)
		if err != nil {
			return 0, err
		}
	}
}

func (w *workflows) StartAnswering(ctx context.Context) (ask jobs.Call, err error) {
	id := rand.Text()
	sent := 0
	if _, err := w.answer.Start(ctx, id, jobs.SamplePayload); err != nil {
		return nil, err
	}
	return func(ctx context.Context) error {
		sent++
		var reply int
		err := w.engine.Ask(ctx, id, requestName, sent, rand.Text(), &reply)
		if err == nil && reply != double(sent) {
			err = fmt.Errorf("a run replied %d, want %d", reply, double(sent))
		}
		return err
	}, w.waitUntilSuspended(ctx, id)
}

// waitUntilSuspended also waits until the run exists.
func (w *workflows) waitUntilSuspended(ctx context.Context, id string) error {
	for {
		if n, err := w.db.Collection("flow_executions").CountDocuments(ctx, bson.M{"_id": id, "status": "WAITING"}); err != nil || n > 0 {
			return err
		}
		time.Sleep(5 * time.Millisecond)
	}
}
