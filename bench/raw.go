package main

import (
	"context"
	"encoding/json"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/bench/internal/sample"
	"github.com/execstore/mongostore/bench/internal/workload"
)

// The raw baselines are plain driver calls with the store's content and write concern.

// rawLoad returns the baseline of Load: a findOne and JSON decoding.
func (f fixture) rawLoad() func(context.Context, string) error {
	fields := bson.D{{Key: "data", Value: 1}, {Key: "version", Value: 1}}
	coll := executionsOf(f.db)
	projection := options.FindOne().SetProjection(fields)
	return func(ctx context.Context, id string) error {
		var stored struct{ Data string }
		if err := coll.FindOne(ctx, bson.D{{Key: "_id", Value: id}}, projection).Decode(&stored); err != nil {
			return err
		}
		var order workload.Order
		if err := json.Unmarshal([]byte(stored.Data), &order); err != nil {
			return err
		}
		return order.Check(id)
	}
}

// newRawCommitter is the baseline of workload.Store.NewCommitter: an update with a compare-and-swap on the
// version. It allocates no sequence numbers.
func (f fixture) newRawCommitter(ctx context.Context, full bool) (func(context.Context) error, error) {
	coll := executionsOf(f.db)
	order := workload.NewOrder(sample.NewID())
	order.Version = 1
	_, err := coll.InsertOne(ctx, bson.M{
		"_id": order.ID, "definition_id": order.DefinitionID, "version": order.Version, "data": encodeJSON(order),
		"outbox": bson.A{}, "spawns": bson.A{}, "trace": bson.A{}, "processed": bson.A{}, "timers": bson.M{},
	})
	return func(ctx context.Context) error {
		filter := bson.D{{Key: "_id", Value: order.ID}, {Key: "version", Value: order.Version}}
		order.Version++
		order.Total++
		set := bson.D{{Key: "data", Value: encodeJSON(order)}, {Key: "version", Value: order.Version}}
		var update bson.D
		if full {
			set = append(set, bson.E{Key: "timers.Fulfil．Pay", Value: float64(sample.Future.Unix())})
			update = bson.D{{Key: "$push", Value: rawEntries(order.ID)}}
		}
		_, err := coll.UpdateOne(ctx, filter, append(update, bson.E{Key: "$set", Value: set}))
		return err
	}, err
}

// rawEntries returns the array elements that a full commit appends.
func rawEntries(id string) bson.D {
	event := bson.D{{Key: "seq", Value: 1}, {Key: "target_id", Value: "billing-7"}, {Key: "event", Value: encodeJSON(sample.Event)}}
	spawn := bson.D{
		{Key: "seq", Value: 1}, {Key: "parent_id", Value: id}, {Key: "child_id", Value: id},
		{Key: "root_path", Value: "Fulfil.Ship"}, {Key: "context", Value: sample.ChildInput},
	}
	return bson.D{
		{Key: "outbox", Value: event},
		{Key: "spawns", Value: spawn},
		{Key: "trace", Value: bson.D{{Key: "$each", Value: bson.A{sample.TraceStep}}, {Key: "$slice", Value: -200}}},
		{Key: "processed", Value: bson.D{{Key: "$each", Value: bson.A{sample.NewID()}}, {Key: "$slice", Value: -1000}}},
	}
}

// encodeJSON encodes v as the store does, without escaping <, > and &.
func encodeJSON(v any) string {
	var text strings.Builder
	encoder := json.NewEncoder(&text)
	encoder.SetEscapeHTML(false)
	_ = encoder.Encode(v) // the sample types always encode
	return strings.TrimSuffix(text.String(), "\n")
}
