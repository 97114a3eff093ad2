package main

import (
	"context"
	"errors"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore/internal/rawbson"
)

// findUncappedBell returns the selected store's notification collection if it must be replaced, or else nil. A
// restore can leave it uncapped. A collection with other documents belongs to the application, and is kept.
func (a *app) findUncappedBell(ctx context.Context) (*mongo.Collection, error) {
	ctx, cancel := context.WithTimeout(ctx, operationTimeout)
	defer cancel()
	bell := a.collection(a.names.notifications)
	if a.useOutbox {
		bell = a.collection(a.names.outboxNotifications)
	}
	specs, err := bell.Database().ListCollectionSpecifications(ctx, rawbson.Op("name", bell.Name()))
	if err != nil || len(specs) == 0 || specs[0].Type != "collection" {
		return nil, err
	}
	if capped, _ := specs[0].Options.Lookup("capped").BooleanOK(); capped {
		return nil, nil
	}
	notification := bson.M{"required": bson.A{"due"}, "additionalProperties": false, "properties": bson.M{"_id": bson.M{}, "due": bson.M{"bsonType": "number"}, "quiet_ms": bson.M{}}}
	err = bell.FindOne(ctx, rawbson.Op("$nor", bson.A{rawbson.Op("$jsonSchema", notification)})).Err()
	if errors.Is(err, mongo.ErrNoDocuments) {
		a.logf("%s.%s is not capped; setup replaces it", a.dbName, bell.Name())
		return bell, nil
	}
	if err == nil {
		a.logf("%s.%s holds other data than notifications; setup keeps it, and processes poll", a.dbName, bell.Name())
	}
	return nil, err
}
