package outbox

import (
	"context"
	"reflect"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
)

// shardKeyField is the field by which deliveries may be sharded.
const shardKeyField = "key"

// deliveryRef identifies a delivery's document. Behind a router the ID is not enough: the shard key selects the shard,
// and _id is unique only within one shard.
type deliveryRef struct {
	id  string
	key any // a string, nil if the delivery has no key, or a bson.RawValue if the key is damaged; unused without a router
}

func refOf(doc bson.Raw) deliveryRef {
	ref := deliveryRef{id: rawbson.String(doc.Lookup("_id"))}
	switch key := doc.Lookup(shardKeyField); key.Type {
	case 0, bson.TypeNull:
	case bson.TypeString:
		ref.key = rawbson.String(key)
	default:
		ref.key = key
	}
	return ref
}

// refInKeyQueue returns the reference of a delivery in the named queue.
func refInKeyQueue(id, keyQueue string) deliveryRef { return deliveryRef{id, keyOfQueue(keyQueue)} }

func keyOfQueue(name string) any {
	_, key, _ := strings.Cut(name, ":")
	return key
}

func (r deliveryRef) hasSameKey(other deliveryRef) bool { return reflect.DeepEqual(r.key, other.key) }

func refID(r deliveryRef) string { return r.id }

// heldLease pairs a Delivery that the caller has passed in with the reference of its document.
type heldLease struct {
	*Delivery
	at deliveryRef
}

func leaseRefs(leases []heldLease) []deliveryRef {
	return mapSlice(leases, func(l heldLease) deliveryRef { return l.at })
}

// locateLeases returns the deliveries with references to their documents. It sends a query only behind a router, and only
// for deliveries that did not come from Claim. A delivery that is not stored gets a reference that matches nothing.
func (s *Store) locateLeases(ctx context.Context, ds ...*Delivery) ([]heldLease, error) {
	tokens := make(map[string]string)
	for _, d := range ds {
		if d.ref.id != d.ID {
			tokens[d.ID] = d.Token
		}
	}
	found, err := s.locateByID(ctx, mapKeys(tokens), tokens)
	keys := make(map[string]any, len(found))
	for _, ref := range found {
		keys[ref.id] = ref.key
	}
	return mapSlice(ds, func(d *Delivery) heldLease {
		if d.ref.id == d.ID {
			return heldLease{d, d.ref}
		}
		return heldLease{d, deliveryRef{d.ID, keys[d.ID]}}
	}), err
}

func (s *Store) locateByID(ctx context.Context, ids []string, tokens map[string]string) ([]deliveryRef, error) {
	if err := s.requireTopology(ctx); err != nil {
		return nil, err
	}
	return s.queries().locate(withoutSession(ctx), ids, tokens)
}

// filterByRefs matches the given deliveries if they also match conditions.
func (s *Store) filterByRefs(refs []deliveryRef, conditions bson.D) bson.D {
	filter := append(kv("_id", inOperatorCondition(mapSlice(refs, refID))), conditions...)
	return s.routing().Target(filter, shardKeyField, mapSlice(refs, func(r deliveryRef) any { return r.key }))
}

// filterByID matches one delivery. id is ref.id, or the raw value of a damaged _id.
func (s *Store) filterByID(id any, ref deliveryRef, conditions bson.D) bson.D {
	return s.routing().Target(append(kv("_id", id), conditions...), shardKeyField, []any{ref.key})
}

// filterByKeyQueues matches the deliveries whose field holds one of the queue names.
func (s *Store) filterByKeyQueues(field string, names []string) bson.D {
	return s.routing().Target(kv(field, inOperatorCondition(names)), shardKeyField, mapSlice(names, keyOfQueue))
}

// updateEach returns the statements that update those of the deliveries that match conditions.
func (s *Store) updateEach(refs []deliveryRef, conditions bson.D, update any) (models []mongo.WriteModel) {
	for _, batch := range splitRefs(refs) {
		models = append(models, s.routing().Updates(len(batch), s.routing().IDHint(), func(from, to int) (bson.D, any) {
			return s.filterByRefs(batch[from:to], conditions), update
		})...)
	}
	return models
}

// updateOne returns the statement that updates a delivery if it matches conditions.
func (s *Store) updateOne(ref deliveryRef, conditions bson.D, update any) mongo.WriteModel {
	return mongo.NewUpdateOneModel().SetFilter(s.filterByID(ref.id, ref, conditions)).SetUpdate(update).SetHint(s.routing().IDHint())
}

// findByRefs returns the documents of the given deliveries. fields may be nil.
func (s *Store) findByRefs(ctx context.Context, coll *mongo.Collection, refs []deliveryRef, fields bson.D) (all []bson.Raw, err error) {
	opts := options.Find().SetHint(s.routing().IDHint())
	if fields != nil {
		opts.SetProjection(fields)
	}
	for _, batch := range splitRefs(refs) {
		docs, err := s.find(ctx, coll, s.filterByRefs(batch, nil), opts)
		if err != nil {
			return nil, err
		}
		all = append(all, docs...)
	}
	return dropDuplicateIDs(all, refs), nil
}

// dropDuplicateIDs handles documents that share an ID, by keeping only those whose key matches refs. Two shards can
// return the same ID while a purge is committing and the event is published again with another key.
func dropDuplicateIDs(docs []bson.Raw, refs []deliveryRef) []bson.Raw {
	count := make(map[string]int, len(docs))
	for _, id := range stringFieldValues(docs, "_id") {
		count[id]++
	}
	return slices.DeleteFunc(docs, func(doc bson.Raw) bool {
		found := refOf(doc)
		return count[found.id] > 1 && !slices.ContainsFunc(refs, func(r deliveryRef) bool { return r.id == found.id && r.hasSameKey(found) })
	})
}

// splitRefs splits refs into batches that each fit in one command.
func splitRefs(refs []deliveryRef) [][]deliveryRef {
	return mongox.SplitBatches(refs, func(r deliveryRef) int {
		key, _ := r.key.(string)
		// The filter holds both the ID and the key. Counting only the longer one is safe, because a command can hold more than
		// twice the size of a batch.
		return max(len(r.id), len(key)) + bsonStringOverheadBytes
	})
}
