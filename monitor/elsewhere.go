package monitor

import (
	"slices"

	"github.com/execstore/mongostore/outbox"
)

// failureKind selects the lists that countElsewhere counts.
type failureKind int

const (
	stuckWork failureKind = 1 << iota
	deadLetters
)

// countElsewhere counts and links the failures in the site's other stores and queues, so that an empty list cannot suggest that there are
// none. shown holds the stores that the page covers: m.executionStore, m.outboxStore or both. A store that cannot be read gets a note.
func (m *monitor) countElsewhere(r *pageRequest, kinds failureKind, shown ...any) (all findingList) {
	var counts []func() findingList
	for _, part := range m.site.parts() {
		if part.executionStore != nil && !slices.Contains(shown, any(part.executionStore)) {
			counts = append(counts, func() findingList {
				found, err := part.countFailedExecutions(part.newPartRequest(r.ctx), kinds)
				return part.attributeFindings(found, part.executionStoreName(), pageURL("overview"), err)
			})
		}
		if part.outboxStore != nil && !slices.Contains(shown, any(part.outboxStore)) {
			counts = append(counts, func() findingList {
				found, err := part.countFailedDeliveries(r, kinds)
				return part.attributeFindings(found, "Outbox", pageURL("outbox"), err)
			})
		}
	}
	found := make([]findingList, len(counts))
	errs := callConcurrently(len(counts), func(i int) error {
		found[i] = counts[i]()
		return nil
	})
	for i, err := range errs {
		all = append(all, found[i]...)
		if err != nil {
			all.addUnreadable("A store", "", err)
		}
	}
	all.addUnshownParts(r.ctx, "that store")
	return all
}

// attributeFindings prepares the findings about one of m's stores for a page of any part. If err is not nil, it adds a link to errorURL.
func (m *monitor) attributeFindings(found findingList, storeName, errorURL string, err error) findingList {
	if err != nil {
		found.add(urgencyUnreadable, "Could not be checked", errorURL, toPageError(err).Title)
	}
	for i := range found {
		found[i].Part = storeName
		found[i].URL = m.scoped(found[i].URL)
	}
	return found
}

func (m *monitor) countFailedExecutions(r *pageRequest, kinds failureKind) (found findingList, _ error) {
	if err := m.requireExecutionStoreReady(r.ctx); err != nil {
		return nil, err
	}
	if kinds&stuckWork != 0 {
		count, err := m.countStuck(r)
		if err != nil {
			return nil, err
		}
		noun := m.executionNoun()
		found.addCount(urgencyFailing, count, noun+" is stuck", noun+"s are stuck", pageURL("stuck"), "")
	}
	if kinds&deadLetters != 0 {
		letters, next, err := m.executionStore.DeadLetterRows(r.ctx, "", "", maxDisplayedCount)
		if err != nil {
			return found, err
		}
		found.addCount(urgencyDead, countWithRest(letters, next), "dead letter", "dead letters", pageURL("dead"), "")
	}
	return found, nil
}

// countStuck counts the rows of m's Stuck page, up to maxDisplayedCount+1.
func (m *monitor) countStuck(r *pageRequest) (int, error) {
	if m.runs == nil {
		rows, next, err := m.executionStore.StuckRows(r.ctx, "", maxDisplayedCount)
		return countWithRest(rows, next), err
	}
	items, next, err := m.readStuckItems(r, "", maxDisplayedCount)
	return countWithRest(slices.DeleteFunc(items, func(item stuckItem) bool { return item.isDuplicate }), next), err
}

func (m *monitor) countFailedDeliveries(r *pageRequest, kinds failureKind) (found findingList, _ error) {
	if err := m.requireOutboxStoreReady(r.ctx); err != nil {
		return nil, err
	}
	if kinds&stuckWork != 0 {
		page, err := m.outboxStore.StuckRows(r.ctx, outbox.StuckOptions{Limit: maxDisplayedCount})
		if err != nil {
			return nil, err
		}
		count := countWithRest(page.Items, page.Next)
		found.addCount(urgencyFailing, count, "delivery is failing", "deliveries are failing", pageURL("failing"), "")
	}
	if kinds&deadLetters != 0 {
		_, count, err := m.outboxStore.Dead(r.ctx, maxDisplayedCount+1)
		if err != nil {
			return found, err
		}
		list := pageURL("deliveries", "status", "dead")
		found.addCount(urgencyDead, count, "delivery is dead-lettered", "deliveries are dead-lettered", list, "")
	}
	return found, nil
}
