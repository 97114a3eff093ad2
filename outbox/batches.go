package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/mongox"
)

const bsonStringOverheadBytes = 16 // BSON framing of one string in an array

// splitIntoCommandBatches splits IDs or keys into batches that each fit in one MongoDB command.
func splitIntoCommandBatches(names []string) [][]string {
	return mongox.SplitBatches(names, func(name string) int { return len(name) + bsonStringOverheadBytes })
}

// findByFieldValues returns the documents whose field equals any of values, using several commands if necessary.
func (s *Store) findByFieldValues(ctx context.Context, coll *mongo.Collection, field string, values []string, opts ...options.Lister[options.FindOptions]) (all []bson.Raw, err error) {
	for _, chunk := range splitIntoCommandBatches(values) {
		docs, err := s.find(ctx, coll, kv(field, inOperatorCondition(chunk)), opts...)
		if err != nil {
			return nil, err
		}
		all = append(all, docs...)
	}
	return all, nil
}
