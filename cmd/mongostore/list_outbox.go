package main

import (
	"context"
	"iter"
	"slices"
	"strconv"
	"strings"

	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

func (d *outboxBackend) listColumns() []string { return []string{"STATUS", "ATTEMPTS", "TYPE", "ID"} }

func (e pendingOrDeadEntry) tableCells(*app) []string {
	const maxTypeWidth = 32
	return []string{e.Status, strconv.Itoa(e.Attempts), truncate(escapeLine(e.Type), maxTypeWidth), shellQuoteID(e.ID)}
}

// listRows lists the deliveries with one query for each status. With -key, it sends a single query and filters the statuses itself, so that
// the key's events stay in order.
func (d *outboxBackend) listRows(ctx context.Context, f listFilter) iter.Seq2[listRow, error] {
	return func(yield func(listRow, error) bool) {
		statuses, err := parseDeliveryStatuses(f.statuses)
		if err != nil {
			yield(nil, err)
			return
		}
		queries := statuses
		if len(statuses) == 0 || len(statuses) > 1 && f.eventKey != "" {
			queries = []string{""}
		}
		for _, status := range queries {
			for e, err := range d.listEntries(ctx, outbox.ListOptions{Handler: f.handlerName, Key: f.eventKey, Type: f.eventType, Status: status}) {
				matches := err != nil || len(statuses) == 0 || slices.Contains(statuses, e.Status)
				if matches && !yield(e, err) {
					return
				}
			}
		}
	}
}

// parseDeliveryStatuses returns the values of -status without repeats. It ignores case, because the statuses are a fixed set.
func parseDeliveryStatuses(values []string) (statuses []string, err error) {
	for _, value := range values {
		status := strings.ToLower(value)
		if !slices.Contains(admin.DeliveryStatuses, status) {
			hint := didYouMean(nearestName(status, admin.DeliveryStatuses))
			return nil, usageErrorf("with -outbox, -status must be waiting, pending, processing, completed or dead%s", hint)
		}
		if !slices.Contains(statuses, status) {
			statuses = append(statuses, status)
		}
	}
	return statuses, nil
}
