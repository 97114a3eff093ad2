package outbox

import (
	"cmp"
	"context"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/indexes"
	"github.com/execstore/mongostore/internal/rawbson"
)

// No index holds only the leased deliveries, so InProgress searches those that are due later.
const (
	maxHandlersSearched             = 100
	maxDeliveriesSearchedPerHandler = 1000
)

// InProgress returns up to limit deliveries with an unexpired lease, without payloads, oldest claim first. Those
// of unknown age come last. It searches the first 100 handlers, and of each the 1,000 deliveries that are due
// next; leases are short, so they precede most backoffs and delays. complete is false if it may have omitted any.
func (q adminQueries) InProgress(ctx context.Context, limit int) (leased []Delivery, complete bool, err error) {
	if limit <= 0 {
		return nil, false, invalid("limit", "must be positive")
	}
	handlers, err := q.Handlers(ctx, "", maxHandlersSearched+1)
	if err != nil {
		return nil, false, err
	}
	complete = len(handlers) <= maxHandlersSearched
	for _, handler := range handlers[:min(len(handlers), maxHandlersSearched)] {
		docs, err := q.find(withoutSession(ctx), q.deliveries, kv("handler", handler, "due_at", kv("$gt", q.now())),
			options.Find().SetSort(indexes.Ascending("handler", "due_at", "_id")).SetLimit(maxDeliveriesSearchedPerHandler+1))
		if err != nil {
			return nil, false, wrapErr("list deliveries in progress", err)
		}
		complete = complete && len(docs) <= maxDeliveriesSearchedPerHandler
		for _, doc := range docs {
			if rawbson.String(doc.Lookup("status")) == statusProcessing {
				leased = append(leased, *q.decodeDeliveryForListing(doc))
			}
		}
	}
	// An earlier release stores no claim time, but it may have marked the attempt as long-running.
	began := func(d Delivery) time.Time { return cmp.Or(d.ClaimedAt, d.RunningSince, d.Until) }
	slices.SortFunc(leased, func(a, b Delivery) int { return cmp.Or(began(a).Compare(began(b)), cmp.Compare(a.ID, b.ID)) })
	return leased[:min(len(leased), limit)], complete && len(leased) <= limit, nil
}
