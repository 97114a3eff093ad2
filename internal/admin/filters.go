package admin

import (
	"context"
	"errors"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/outbox"
)

// DeliveryStatuses are the statuses of an outbox delivery. Do not modify the slice.
var DeliveryStatuses = []string{"pending", "processing", "waiting", "dead", "completed"}

// MaxHintNames limits the statuses, definitions or handlers that are read for a hint. Each costs a query.
const MaxHintNames = 100

// NamesOf returns the names in the result of a query such as Statuses, and passes on the query's error.
func NamesOf(counts []NameCount, err error) (names []string, _ error) {
	for _, c := range counts {
		names = append(names, c.Name)
	}
	return names, err
}

// UnpackPage returns the items of a page of deliveries and the cursor of the next page.
func UnpackPage(page *outbox.Page, err error) ([]outbox.Delivery, string, error) {
	if err != nil {
		return nil, "", err
	}
	return page.Items, page.Next, nil
}

// HasMatch reports whether an execution matches opts.
func (e *Executions) HasMatch(ctx context.Context, opts mongostore.ListOptions) (bool, error) {
	opts.Limit = 1
	page, err := e.List(ctx, opts)
	return err == nil && len(page.Items) > 0, err
}

// HasMatch reports whether a delivery matches opts.
func (d *Deliveries) HasMatch(ctx context.Context, opts outbox.ListOptions) (bool, error) {
	opts.Limit = 1
	page, err := d.Rows(ctx, opts)
	return err == nil && len(page.Items) > 0, err
}

// FindSummary returns nil if no execution has the ID, or the ID is invalid. Unlike Inspect, it fetches no data.
func (e *Executions) FindSummary(ctx context.Context, id string) (*mongostore.Summary, error) {
	page, err := e.List(ctx, mongostore.ListOptions{IDPrefix: id, Limit: 1}) // an ID sorts before those that extend it
	switch {
	case errors.Is(err, mongostore.ErrInvalid):
		return nil, nil
	case err != nil || len(page.Items) == 0 || page.Items[0].ID != id:
		return nil, err
	}
	return &page.Items[0], nil
}
