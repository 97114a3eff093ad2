package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"time"

	"github.com/execstore/mongostore/flow"
)

// This file measures how much of its quotas a limit delivers.

const limitRounds = 5

func measureAdmissions(ctx context.Context, t *testbed) (samples, error) {
	return t.alternate(ctx, limitRounds, t.admissionRate("no ticket", 0), t.admissionRate("one key", 1), t.admissionRate("100 keys", 100))
}

// admissionRate clears a backlog of runs without steps. With 0 keys, there is no limit. The runs execute on the same cores as the limit,
// so the rate is a lower bound of what a limit can admit.
func (t *testbed) admissionRate(name string, keys int) variant {
	const concurrency = 500 // several times what one pass admits, and what the workers execute at once
	return func(ctx context.Context, got samples) error {
		log := newWorkLog(t.size(3_000, 100))
		config := flowConfig{workflow: func(*flow.Context, int) error { log.sleep(0); return nil }}
		ticket := func(int) flow.Ticket { return flow.Ticket{} }
		if keys > 0 {
			config.limit.Total.Concurrency = concurrency
			ticket = func(i int) flow.Ticket { return flow.Ticket{Limit: limitName, Key: strconv.Itoa(i % keys)} }
		}
		return withFlow(ctx, t.newDatabase(), config, func(f *flowFixture) error {
			if err := f.fill(ctx, log.want, ticket); err != nil {
				return err
			}
			start := time.Now()
			f.launch(ctx)
			err := f.waitUntilDone(ctx, log)
			got.add(name, float64(log.want)/time.Since(start).Seconds())
			return err
		})
	}
}

// measureSlotUse executes one run whose parallel steps all need a slot.
func measureSlotUse(ctx context.Context, t *testbed) (samples, error) {
	slots := t.size(20, 4)
	log := newWorkLog(t.size(200, 12))
	shortest := time.Duration(t.size(200, 5)) * time.Millisecond
	random := rand.New(rand.NewPCG(1, 2))
	var branches []func(*flow.Context) error
	for i := range log.want {
		step := log.step(shortest + time.Duration(random.Int64N(int64(9*shortest))))
		branches = append(branches, func(c *flow.Context) error {
			return flow.Do(c, strconv.Itoa(i), step, flow.StepOptions{Ticket: limitTicket})
		})
	}
	config := flowConfig{
		limit:    flow.Limit{Total: flow.Quota{Concurrency: slots}},
		workflow: func(c *flow.Context, _ int) error { return flow.Parallel(c, branches...) },
	}
	err := withFlow(ctx, t.newDatabase(), config, func(f *flowFixture) error {
		f.launch(ctx)
		return f.execute(ctx, flow.Ticket{})
	})
	steps := log.sorted()
	if err := expectCount("steps", len(steps), log.want, err); err != nil {
		return nil, err
	}
	if most := steps.mostAtOnce(); most > slots {
		return nil, fmt.Errorf("%d steps executed at once under a concurrency of %d", most, slots)
	}
	return samples{"in use": {steps.percentInUse(slots)}}, nil
}

// measureRate clears a backlog that needs three periods after the first burst.
func measureRate(ctx context.Context, t *testbed) (samples, error) {
	quota := flow.Quota{Rate: t.size(500, 5), Per: time.Duration(t.size(10_000, 250)) * time.Millisecond}
	log := newWorkLog(4 * quota.Rate)
	config := flowConfig{
		limit:    flow.Limit{Total: quota},
		workflow: func(c *flow.Context, _ int) error { return flow.Do(c, "work", log.step(0)) },
	}
	err := withFlow(ctx, t.newDatabase(), config, func(f *flowFixture) error {
		if err := f.fill(ctx, log.want, func(int) flow.Ticket { return limitTicket }); err != nil {
			return err
		}
		f.launch(ctx)
		return f.waitUntilDone(ctx, log)
	})
	if err != nil {
		return nil, err
	}
	steps := log.sorted()
	most := steps.mostStartsWithin(quota.Per)
	if most > quota.Rate {
		return nil, fmt.Errorf("%d steps began within %s under a rate of %d", most, quota.Per, quota.Rate)
	}
	return samples{"reached": {steps.percentOfRate(quota.Rate, quota.Per)}}, nil
}
