package main

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
)

// This file counts what a run costs the server, including the engine's polls and notifications.

// Suffixes of the series that recordCost adds.
const (
	commandsSuffix  = " commands"
	trafficSuffix   = " traffic" // bytes sent and received
	documentsSuffix = " documents"
)

// cost is a reading of cumulative counters. Only commands and bytes are the engine's own. The documents examined are the whole
// server's, so nothing else may use it.
type cost struct{ commands, bytes, documents int64 }

func (f *flowFixture) readCost(ctx context.Context) (cost, error) {
	var status struct {
		Metrics struct {
			Examined struct {
				Documents int64 `bson:"scannedObjects"`
			} `bson:"queryExecutor"`
		}
	}
	err := f.db.Client().Database("admin").RunCommand(ctx, bson.M{"serverStatus": 1}).Decode(&status)
	return cost{f.commands.Load(), f.bytes.Load(), status.Metrics.Examined.Documents}, err
}

// recordCost calls execute, and adds its cost per run to the series with the given name.
func (f *flowFixture) recordCost(ctx context.Context, got samples, name string, runs int, execute func() error) error {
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
	return err
}
