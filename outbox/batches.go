package outbox

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/mongox"
)

const nameOverhead = 16 // bytes around a name in a list

// batches cuts a list of ids, keys, lanes or handlers into parts that fit into one command each.
func batches(names []string) [][]string {
	return mongox.SplitBatches(names, func(name string) int { return len(name) + nameOverhead })
}

// findIn finds the documents whose field has one of the values, in as many commands as that needs.
func (s *Store) findIn(ctx context.Context, coll *mongo.Collection, field string, values []string, opts ...options.Lister[options.FindOptions]) (all []bson.Raw, err error) {
	for _, some := range batches(values) {
		docs, err := s.find(ctx, coll, kv(field, in(some)), opts...)
		if err != nil {
			return nil, err
		}
		all = append(all, docs...)
	}
	return all, nil
}
