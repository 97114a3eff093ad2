package outbox

import (
	"cmp"
	"context"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// No index holds only the leased deliveries. A lease sets due_at to its expiry, so InProgress searches the deliveries
// whose due_at is in the future, within these limits.
const (
	maxHandlersSearched             = 100
	maxDeliveriesSearchedPerHandler = 1000
)

// InProgress returns up to limit deliveries with an unexpired lease, without payloads, oldest claim first. Deliveries
// with an unknown claim time usually come last. It searches the first 100 handlers, and for each handler the 1,000 deliveries
// that become due next. Those usually include the leased ones, because a lease is shorter than most backoffs and
// delays. The result complete is false if a leased delivery may be missing.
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
	// ClaimedAt is absent in older deliveries. Sort such a delivery by the start of its long-running attempt, if any, or else
	// by the end of its lease.
	began := func(d Delivery) time.Time { return cmp.Or(d.ClaimedAt, d.RunningSince, d.Until) }
	slices.SortFunc(leased, func(a, b Delivery) int { return cmp.Or(began(a).Compare(began(b)), cmp.Compare(a.ID, b.ID)) })
	return leased[:min(len(leased), limit)], complete && len(leased) <= limit, nil
}
