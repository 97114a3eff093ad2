package main

import (
	"context"
	"encoding/json"

	"github.com/execstore/mongostore/outbox"
)

// eventDetails is the output of `mongostore show -outbox`. Scripts depend on its JSON field names.
type eventDetails struct {
	ID         string          `json:"id"`
	Type       string          `json:"type"`
	Key        string          `json:"key,omitempty"`
	Payload    json.RawMessage `json:"payload,omitempty"`
	Headers    map[string]any  `json:"headers,omitempty"`
	Deliveries []entry         `json:"deliveries"` // one delivery per subscribed handler
}

// showEvent prints an outbox event, given its own ID or the ID of one of its deliveries.
func (a *app) showEvent(ctx context.Context, id string) error {
	d, err := a.openOutbox(ctx)
	if err != nil {
		return err
	}
	found, err := d.Named(ctx, id)
	if err != nil {
		return err
	}
	if len(found) == 0 {
		return notFoundError("event or delivery", id, "list -outbox")
	}
	p := newEventDetails(found)
	if a.jsonOutput {
		return a.printJSON(p)
	}
	a.printf("%s\n  type  %s\n", shellQuoteID(p.ID), a.fitToTerminalWidth(p.Type, 8))
	if p.Key != "" {
		a.printf("  key   %s\n", a.fitToTerminalWidth(p.Key, 8))
	}
	a.printEntries("deliveries", p.Deliveries)
	a.printJSONSection("payload", p.Payload)
	return nil
}

func newEventDetails(found []outbox.Delivery) eventDetails {
	e := found[0].Message
	p := eventDetails{ID: e.ID, Type: e.Type, Key: e.Key, Headers: e.Headers}
	p.Payload, _ = e.Payload.(json.RawMessage)
	for _, d := range found {
		p.Deliveries = append(p.Deliveries, entryFromDelivery(d))
	}
	return p
}
