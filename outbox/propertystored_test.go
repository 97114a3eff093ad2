package outbox_test

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
)

// A router has no oplog. There the test purges nothing, and takes the commit order from the stored sequence numbers after the run.

// readStored fills an empty commitLog from the stored documents. It cannot tell transactions apart, so all have the commit number 1.
func (c *commitLog) readStored(ctx context.Context, db *mongo.Database) error {
	events, err := findProjected(ctx, db.Collection("outbox_events"), bson.D{}, kv("_id", 1))
	if err != nil {
		return err
	}
	fields := kv("event_id", 1, "handler", 1, "key", 1, "sequence", 1)
	deliveries, err := findProjected(ctx, db.Collection("outbox_deliveries"), bson.D{}, fields)
	if err != nil {
		return err
	}
	sequence := func(doc bson.Raw) int64 {
		n, _ := doc.Lookup("sequence").AsInt64OK()
		return n
	}
	slices.SortFunc(deliveries, func(a, b bson.Raw) int { return cmp.Compare(sequence(a), sequence(b)) })
	c.mu.Lock()
	defer c.mu.Unlock()
	c.count = 1
	for _, doc := range events {
		c.events[doc.Lookup("_id").StringValue()] = c.count
	}
	for _, doc := range deliveries {
		c.addDelivery(doc)
	}
	return nil
}

// checkPublicationOrder checks the sequence numbers against the publishers' own records. An event follows the earlier events of
// its transaction, and those of every transaction that was acknowledged before its own began.
func (f *checker) checkPublicationOrder() {
	type published struct {
		committedDelivery
		by *publication
	}
	isRepeated := map[string]bool{} // either transaction may have stored such an event
	for _, p := range f.publications {
		maps.Copy(isRepeated, p.again)
	}
	earlierByKey := map[string][]published{}
	for i := range f.publications { // in the order of their start
		p := &f.publications[i]
		for _, m := range p.messages {
			d, isStored := f.deliveries[m.Handlers[0]+":"+m.ID]
			if !isStored || m.Key == "" || p.outcome != acknowledged || isRepeated[m.ID] {
				continue
			}
			for _, earlier := range earlierByKey[m.Key] {
				if (earlier.by == p || earlier.by.ended < p.began) && earlier.compare(d) >= 0 {
					f.violate(d.keyQueue(), "publish: %s has no higher sequence number than %s, which was published before it", d.id, earlier.id)
				}
			}
			earlierByKey[m.Key] = append(earlierByKey[m.Key], published{d, p})
		}
	}
}
