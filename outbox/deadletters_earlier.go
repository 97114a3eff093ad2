package outbox

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// EarlierDeadLetters returns the other dead letters that must be requeued with the given ones to keep the order: those with the same
// handler and key as one of them, and a lower sequence number. The results have only their ID, handler, key and sequence number. It ignores
// IDs that are not dead letters.
func (q adminQueries) EarlierDeadLetters(ctx context.Context, deliveryIDs []string) (earlier []Delivery, err error) {
	lastSequences := map[string]map[string]int64{} // by handler and key
	_, err = q.applyToDeliveryIDBatches(ctx, "requeue", deliveryIDs, func(ctx context.Context, refs []deliveryRef) (int, error) {
		docs, err := q.findByRefs(ctx, q.deliveries, refs, deadLetterPositionFields)
		for _, d := range mapSlice(docs, decodeDelivery) {
			if d.status != statusDead || d.orderingKey == "" || d.sequence <= 1 {
				continue
			}
			if lastSequences[d.handlerID] == nil {
				lastSequences[d.handlerID] = map[string]int64{}
			}
			lastSequences[d.handlerID][d.orderingKey] = max(lastSequences[d.handlerID][d.orderingKey], d.sequence)
		}
		return 0, err
	})
	if err != nil {
		return nil, err
	}
	selected := setOf(deliveryIDs)
	for handler, lastByKey := range lastSequences {
		letters, err := q.readDeadLettersOfKeys(withoutSession(ctx), handler, mapKeys(lastByKey))
		if err != nil {
			return nil, wrapErr("requeue", err)
		}
		isNotNeeded := func(d Delivery) bool { return selected[d.ID] || d.Sequence >= lastByKey[d.Message.Key] }
		earlier = append(earlier, slices.DeleteFunc(letters, isNotNeeded)...)
	}
	return earlier, nil
}

var deadLetterPositionFields = kv("handler", 1, "key", 1, "sequence", 1, "status", 1)

// readDeadLettersOfKeys lets the server choose between the index of the keys and that of the dead letters, so that neither a key's long
// history nor many unrelated dead letters make it slow. The condition on finished_at admits the second index.
func (s *Store) readDeadLettersOfKeys(ctx context.Context, handler string, keys []string) (letters []Delivery, err error) {
	for _, chunk := range splitIntoCommandBatches(keys) {
		filter := kv("handler", handler, "status", statusDead, "finished_at", kv("$exists", true), "key", inOperatorCondition(chunk))
		docs, err := s.find(ctx, s.deliveries, filter, options.Find().SetProjection(deadLetterPositionFields))
		if err != nil {
			return nil, err
		}
		for _, doc := range docs {
			letters = append(letters, *decodeDelivery(doc).toDelivery())
		}
	}
	return letters, nil
}
