package main

import (
	"context"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/bench/internal/harness"
	"github.com/execstore/mongostore/flow"
)

// This file counts what a run with one step costs the server.

// Suffixes of the series that recordCost adds.
const (
	commandsSuffix  = " commands"
	trafficSuffix   = " traffic" // bytes sent and received
	documentsSuffix = " documents"
	keysSuffix      = " keys"
)

// settleTime lets the pass that frees a run's slot finish, so that it counts, and the next run finds the engine idle.
const settleTime = 100 * time.Millisecond

// cost is a reading of cumulative counters. Only commands and bytes are the fleet's own; the others are the whole server's.
type cost struct{ commands, bytes, documents, keys int64 }

func (f *fleet) readCost(ctx context.Context) (cost, error) {
	var status struct {
		Metrics struct {
			Examined struct {
				Keys      int64 `bson:"scanned"`
				Documents int64 `bson:"scannedObjects"`
			} `bson:"queryExecutor"`
		}
	}
	err := f.db.Client().Database("admin").RunCommand(ctx, bson.M{"serverStatus": 1}).Decode(&status)
	return cost{f.commands.Load(), f.bytes.Load(), status.Metrics.Examined.Documents, status.Metrics.Examined.Keys}, err
}

// recordCost calls execute, and adds its cost per run to the series with the given name.
func (f *fleet) recordCost(ctx context.Context, got samples, name string, runs int, execute func() error) error {
	before, err := f.readCost(ctx)
	if err != nil {
		return err
	}
	if err := execute(); err != nil {
		return err
	}
	after, err := f.readCost(ctx)
	got.add(name+commandsSuffix, float64(after.commands-before.commands)/float64(runs))
	got.add(name+trafficSuffix, float64(after.bytes-before.bytes)/float64(runs))
	got.add(name+documentsSuffix, float64(after.documents-before.documents)/float64(runs))
	got.add(name+keysSuffix, float64(after.keys-before.keys)/float64(runs))
	return err
}

// executeTogether executes runs from concurrent callers, which are spread over the engines.
func (f *fleet) executeTogether(ctx context.Context, runs int, ticket flow.Ticket) error {
	defer time.Sleep(settleTime)
	return harness.RunConcurrently(ctx, limitCallers, runs, func(ctx context.Context, caller, _ int) error {
		return f.members[caller%len(f.members)].execute(ctx, ticket)
	})
}

// executeAlone executes runs one after another, each on an idle engine.
func (f *fleet) executeAlone(ctx context.Context, runs int, ticket flow.Ticket) error {
	for range runs {
		if err := f.executeTogether(ctx, 1, ticket); err != nil {
			return err
		}
	}
	return nil
}

// costCase says where the ticket is, and what a run is expected to cost then.
type costCase struct {
	name                              string
	runTicket, stepTicket             flow.Ticket
	commands, documents, loneCommands float64
}

var costCases = []costCase{
	{name: "none", commands: 1.0, documents: 15, loneCommands: 12},
	{name: "run", runTicket: limitTicket, commands: 3.3, documents: 21, loneCommands: 32},
	{name: "step", stepTicket: limitTicket, commands: 4.1, documents: 42, loneCommands: 42},
}

const (
	lonePrefix   = "lone "
	budgetPrefix = "budget "
)

func costRows() (rows []row) {
	for _, metric := range []struct{ name, unit, prefix, suffix string }{
		{"commands", "commands", "", commandsSuffix},
		{"documents", "documents", "", documentsSuffix},
		{"lone", "commands", lonePrefix, commandsSuffix},
	} {
		for _, c := range costCases {
			series := metric.prefix + c.name + metric.suffix
			rows = append(rows, newRow("limits/cost/"+metric.name+"/"+c.name, metric.unit, series, budgetPrefix+series))
		}
	}
	return rows
}

func measureCosts(ctx context.Context, t *testbed) (samples, error) {
	var variants []variant
	for _, c := range costCases {
		variants = append(variants, t.costOf(c))
	}
	return runRounds(ctx, t.size(3, 1), variants)
}

func (t *testbed) costOf(c costCase) variant {
	lone := fleetConfig{workflow: func(fc *flow.Context, _ int) error {
		return flow.Do(fc, "work", func(context.Context) error { return nil }, flow.StepOptions{Ticket: c.stepTicket})
	}}
	if c.runTicket != c.stepTicket {
		lone.limit.Total.Concurrency = 2 * limitCallers // no run waits for another
	}
	busy := lone
	busy.engines = 3
	return func(ctx context.Context, got samples) error {
		got.add(budgetPrefix+c.name+commandsSuffix, c.commands)
		got.add(budgetPrefix+c.name+documentsSuffix, c.documents)
		got.add(budgetPrefix+lonePrefix+c.name+commandsSuffix, c.loneCommands)
		db := t.newDatabase()
		type executor = func(f *fleet, ctx context.Context, runs int, ticket flow.Ticket) error
		measure := func(config fleetConfig, name string, warmUps, runs int, execute executor) error {
			return withFleet(ctx, db, config, func(f *fleet) error {
				f.launch(ctx)
				if err := execute(f, ctx, warmUps, c.runTicket); err != nil {
					return err
				}
				return f.recordCost(ctx, got, name, runs, func() error { return execute(f, ctx, runs, c.runTicket) })
			})
		}
		if err := measure(lone, lonePrefix+c.name, 1, t.size(6, 1), (*fleet).executeAlone); err != nil {
			return err
		}
		return measure(busy, c.name, t.size(64, 3), t.size(1_000, 32), (*fleet).executeTogether)
	}
}
