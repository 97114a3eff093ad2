package flowload

import (
	"context"
	"crypto/rand"
	"fmt"
	"strconv"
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

func (w *workflows) StartWaiting(ctx context.Context) (finish jobs.Call, err error) {
	id := rand.Text()
	handle, err := w.await.Start(ctx, id, jobs.SamplePayload)
	if err != nil {
		return nil, err
	}
	return w.signalAndExpect(id, handle, jobs.SamplePayload.Cents), w.waitUntilSuspended(ctx, id)
}

func awaitSignalAfterSteps(c *flow.Context, steps int) (int, error) {
	for i := range steps {
		_, err := flow.Step(c, strconv.Itoa(i), func(context.Context) (jobs.Payload, error) { return jobs.SamplePayload, nil })
		if err != nil {
			return 0, err
		}
	}
	return awaitSignal(c, jobs.Payload{})
}

func (w *workflows) StartWaitingAfter(ctx context.Context, steps int) (finish jobs.Call, err error) {
	id := rand.Text()
	handle, err := w.awaitAfterSteps.Start(ctx, id, steps)
	if err != nil {
		return nil, err
	}
	return w.signalAndExpect(id, handle, jobs.SamplePayload.Cents), w.waitUntilSuspended(ctx, id)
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

func answerForever(c *flow.Context, stepTime time.Duration) (int, error) {
	sleep := func(context.Context) (int, error) { time.Sleep(stepTime); return 0, nil }
	for i := 0; ; i++ {
		err := flow.Answer(c, requestName, 0, double)
		if err == nil && stepTime > 0 {
			_, err = flow.Step(c, strconv.Itoa(i), sleep)
		}
		if err != nil {
			return 0, err
		}
	}
}

func (w *workflows) StartAnswering(ctx context.Context, stepTime time.Duration) (ask jobs.Call, err error) {
	id := rand.Text()
	sent := 0
	if _, err := w.answer.Start(ctx, id, stepTime); err != nil {
		return nil, err
	}
	return func(ctx context.Context) error {
		sent++
		return w.askToDouble(ctx, id, sent)
	}, w.waitUntilSuspended(ctx, id)
}

func (w *workflows) askToDouble(ctx context.Context, id string, n int) error {
	var reply int
	err := w.engine.Ask(ctx, id, requestName, n, rand.Text(), &reply)
	if err == nil && reply != double(n) {
		err = fmt.Errorf("a run replied %d, want %d", reply, double(n))
	}
	return err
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
