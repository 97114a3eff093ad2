package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
)

const bsonStringOverheadBytes = 16 // BSON framing of one string in an array

// splitIntoCommandBatches splits IDs or keys into batches that each fit in one MongoDB command.
func splitIntoCommandBatches(names []string) [][]string {
	return mongox.SplitBatches(names, func(name string) int { return len(name) + bsonStringOverheadBytes })
}

// findByIDs returns the documents with the given IDs, using several commands if necessary.
func (s *Store) findByIDs(ctx context.Context, coll *mongo.Collection, ids []string, opts ...options.Lister[options.FindOptions]) (all []bson.Raw, err error) {
	for _, chunk := range splitIntoCommandBatches(ids) {
		docs, err := s.find(ctx, coll, kv("_id", inOperatorCondition(chunk)), opts...)
		if err != nil {
			return nil, err
		}
		all = append(all, docs...)
	}
	return all, nil
}
