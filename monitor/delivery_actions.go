package monitor

import (
	"context"
	"fmt"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// changeDeliveries returns an action that applies change to the selected deliveries.
func changeDeliveries(verb string, change func(*admin.Deliveries, context.Context, ...string) (int, error)) performFunc {
	return func(m *monitor, r *pageRequest, selected []string) (string, error) {
		n, err := change(m.outboxStore, r.ctx, selectedIDs(selected)...)
		return fmt.Sprintf("%s %d", verb, n), err
	}
}

func (m *monitor) requeueDeliveries(r *pageRequest, selected []string) (string, error) {
	ids := selectedIDs(selected)
	earlier, err := m.outboxStore.EarlierDeadLetters(r.ctx, ids)
	if err != nil {
		return "", err
	}
	for _, d := range earlier {
		ids = append(ids, d.ID)
	}
	n, err := m.outboxStore.Requeue(r.ctx, ids...)
	return requeueSummary(n, len(earlier)), err
}

var discardDeliveries = changeDeliveries("discarded", (*admin.Deliveries).Discard)

func (m *monitor) describeDiscardDeliveries(r *pageRequest, selected []string) (*confirmationPage, error) {
	var dead []outbox.Delivery
	for _, id := range selectedIDs(selected) {
		d, err := m.outboxStore.Delivery(r.ctx, id)
		if err != nil {
			return nil, err
		}
		if d != nil && d.Status == "dead" {
			d.Message.Payload = nil // the page does not show it, and it may be large
			dead = append(dead, *d)
		}
	}
	page := newDiscardConfirmation(len(dead))
	page.Deliveries.Rows = r.newDeliveryRows(dead)
	for _, d := range dead {
		page.Selected = append(page.Selected, escapeFilterValue(d.ID))
	}
	return page, nil
}

func (m *monitor) deadLetterDeliveries(r *pageRequest, selected []string) (string, error) {
	for _, id := range selectedIDs(selected) {
		d, err := m.outboxStore.Delivery(r.ctx, id)
		if err != nil {
			return "", err
		}
		if d == nil {
			d = &outbox.Delivery{ID: id} // the delivery does not exist, so let Bury return its error for one that is not pending
		}
		if err := m.outboxStore.Bury(r.ctx, d, admin.ManualCause(givenUp, d.LastError)); err != nil {
			return "", err
		}
	}
	return fmt.Sprintf("gave up %d", len(selected)), nil
}
