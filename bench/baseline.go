package main

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// baseline reads and writes the same content as the store with plain driver calls and the same write concern.
// It uses encoding/json, as the store does, but has no secondary indexes and allocates no sequence numbers.
type baseline struct {
	coll   *mongo.Collection
	orders []*order
	event  event
	spawn  baselineSpawn
	step   traceStep
}

type baselineSpawn struct {
	Seq      int32      `bson:"seq"`
	ParentID string     `bson:"parent_id"`
	ChildID  string     `bson:"child_id"`
	RootPath string     `bson:"root_path"`
	Context  childInput `bson:"context"`
}

func newBaseline(coll *mongo.Collection) *baseline {
	return &baseline{
		coll: coll, event: sampleEvent(), step: sampleTraceStep(),
		spawn: baselineSpawn{Seq: 1, ParentID: newID(), ChildID: newID(), RootPath: "Fulfil.Ship", Context: sampleChildInput()},
	}
}

// insertOrders creates n documents, each with extraBytes of additional text.
func (f *baseline) insertOrders(ctx context.Context, n, extraBytes int) error {
	for range n {
		o := newOrder(newID(), extraBytes)
		if err := f.firstCommit(ctx, o); err != nil {
			return err
		}
		f.orders = append(f.orders, o)
	}
	return nil
}

// firstCommit is the baseline of an execution's first commit.
func (f *baseline) firstCommit(ctx context.Context, o *order) error {
	o.Version = 1
	data, err := encodeJSON(o)
	if err != nil {
		return err
	}
	_, err = f.coll.InsertOne(ctx, bson.D{
		{Key: "_id", Value: o.ID}, {Key: "definition_id", Value: o.DefinitionID}, {Key: "version", Value: o.Version}, {Key: "data", Value: data},
		{Key: "outbox", Value: bson.A{}}, {Key: "spawns", Value: bson.A{}}, {Key: "trace", Value: bson.A{}},
		{Key: "processed", Value: bson.A{}}, {Key: "timers", Value: bson.D{}},
	})
	return err
}

// commitSnapshot is the baseline of a snapshot-only commit.
func (f *baseline) commitSnapshot(ctx context.Context, i int) error {
	return f.update(ctx, f.orders[i], nil, nil)
}

// commitFull is the baseline of a commit with an event, a spawn, a timer, a trace step and an event ID.
func (f *baseline) commitFull(ctx context.Context, o *order, eventID string) error {
	event, err := encodeJSON(f.event)
	if err != nil {
		return err
	}
	entry := bson.D{{Key: "seq", Value: int32(1)}, {Key: "target_id", Value: "billing-7"}, {Key: "event", Value: event}}
	return f.update(ctx, o, bson.D{{Key: "timers.Fulfil．Pay", Value: float64(farFuture.Unix())}}, bson.D{
		{Key: "outbox", Value: bson.D{{Key: "$each", Value: bson.A{entry}}}},
		{Key: "spawns", Value: bson.D{{Key: "$each", Value: bson.A{f.spawn}}}},
		{Key: "trace", Value: bson.D{{Key: "$each", Value: bson.A{f.step}}, {Key: "$slice", Value: -200}}},
		{Key: "processed", Value: bson.D{{Key: "$each", Value: bson.A{eventID}}, {Key: "$slice", Value: -1000}}},
	})
}

// update writes the snapshot with a compare-and-swap on the version, and applies set and push.
func (f *baseline) update(ctx context.Context, o *order, set, push bson.D) error {
	oldVersion := o.Version
	o.Version++
	data, err := encodeJSON(o)
	if err != nil {
		return err
	}
	update := bson.D{{Key: "$set", Value: append(set, bson.E{Key: "data", Value: data}, bson.E{Key: "version", Value: o.Version})}}
	if push != nil {
		update = append(update, bson.E{Key: "$push", Value: push})
	}
	res, err := f.coll.UpdateOne(ctx, bson.D{{Key: "_id", Value: o.ID}, {Key: "version", Value: oldVersion}}, update)
	if err == nil && res.MatchedCount != 1 {
		err = fmt.Errorf("update %s: document is not at version %d", o.ID, oldVersion)
	}
	return err
}

// load is the baseline of Store.Load.
func (f *baseline) load(ctx context.Context, id string, o *order) error {
	_, err := f.read(ctx, id, bson.D{{Key: "data", Value: 1}, {Key: "version", Value: 1}}, o)
	return err
}

// loadForEvent is like load, and also reports whether the event was processed.
func (f *baseline) loadForEvent(ctx context.Context, id, eventID string, o *order) (seen bool, err error) {
	return f.read(ctx, id, bson.D{
		{Key: "data", Value: 1}, {Key: "version", Value: 1},
		{Key: "processed", Value: bson.D{{Key: "$elemMatch", Value: bson.D{{Key: "$eq", Value: eventID}}}}},
	}, o)
}

func (f *baseline) read(ctx context.Context, id string, fields bson.D, o *order) (seen bool, err error) {
	var doc struct {
		Version   int64
		Data      string
		Processed []string
	}
	if err := f.coll.FindOne(ctx, bson.D{{Key: "_id", Value: id}}, options.FindOne().SetProjection(fields)).Decode(&doc); err != nil {
		return false, err
	}
	err = json.Unmarshal([]byte(doc.Data), o)
	o.Version = doc.Version
	return len(doc.Processed) > 0, err
}

// encodeJSON encodes v as the store does, without escaping <, > and &.
func encodeJSON(v any) (string, error) {
	var text strings.Builder
	enc := json.NewEncoder(&text)
	enc.SetEscapeHTML(false)
	err := enc.Encode(v)
	return strings.TrimSuffix(text.String(), "\n"), err
}

func mustBSON(v any) bson.Raw {
	raw, err := bson.Marshal(v)
	must(err)
	return raw
}

func must(err error) {
	if err != nil {
		panic(err) // only programming errors reach this line
	}
}
