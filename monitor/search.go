package monitor

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
	"github.com/execstore/mongostore/outbox"
)

// searchPage lists the places in which an ID was found. Its URLs already have the parameter "queue".
type searchPage struct {
	ID         string
	Matches    findingList
	Unreadable findingList
	Listings   []partLink // for each part, a link to the executions whose IDs start with ID
}

// onlyMatch returns the URL of the match if there is exactly one, and every store and queue could be read. Otherwise it returns "".
func (p *searchPage) onlyMatch() string {
	if len(p.Matches) != 1 || len(p.Unreadable) > 0 {
		return ""
	}
	return p.Matches[0].URL
}

// loadSearch looks for the query parameter "id" in all stores and queues.
func (s *site) loadSearch(r *pageRequest) (loadedPage, error) {
	typed := r.query.Get("id")
	if admin.TrimInvisible(typed) == "" && s.hasOverview() {
		return loadedPage{redirectURL: pageURL(sitePageName)}, nil
	}
	if admin.TrimInvisible(typed) == "" {
		return loadedPage{redirectURL: pageURL("overview")}, nil
	}
	data := s.findID(r, typed)
	if address := data.onlyMatch(); address != "" {
		return loadedPage{redirectURL: address}, nil
	}
	data.Unreadable.addUnshownParts(r.ctx, "that store")
	return loadedPage{title: "Search", templateData: data}, nil
}

// loadSearch serves the search of a site that has no pages of its own, or whose URL names a queue.
func (m *monitor) loadSearch(r *pageRequest) (loadedPage, error) {
	page, err := m.site.loadSearch(r)
	page.redirectURL = m.unscoped(page.redirectURL)
	return page, err
}

// unscoped keeps m.scoped from adding m's queue to a URL that leads to the main part, or to a page of the whole site.
func (m *monitor) unscoped(address string) string {
	if address == "" || m.scoped(address) == address {
		return address
	}
	return address + "&queue="
}

// findID looks for an execution, entry, event or delivery with the typed ID in all parts. It queries only by _id, so it works even if
// indexes are missing.
func (s *site) findID(r *pageRequest, typed string) *searchPage {
	data := &searchPage{ID: typed}
	parts := s.parts()
	found := make([]findingList, len(parts))
	errs := callConcurrently(len(parts), func(i int) error {
		executions, executionErr := parts[i].findExecution(r, typed)
		deliveries, deliveryErr := parts[i].findDeliveries(r, typed)
		found[i] = slices.Concat(executions, deliveries)
		return cmp.Or(executionErr, deliveryErr)
	})
	for i, m := range parts {
		data.Matches = append(data.Matches, found[i]...)
		if errs[i] != nil {
			data.Unreadable.addUnreadable(m.partName(), m.scoped(pageURL("overview")), errs[i])
		}
		if m.executionStore != nil {
			data.Listings = append(data.Listings, partLink{Name: m.partName(), URL: m.scoped(pageURL("executions", "prefix", typed))})
		}
	}
	return data
}

// findExecution finds the execution that has the typed ID, or whose entry has it.
func (m *monitor) findExecution(r *pageRequest, typed string) (found findingList, _ error) {
	for _, text := range readingsOf(typed) {
		for _, id := range []string{text, admin.ExecutionIDOfEntryID(text)} {
			if id == "" || m.executionStore == nil {
				continue
			}
			summary, err := m.executionStore.FindSummary(r.ctx, id)
			if summary != nil {
				found.add(urgencyNote, "The "+m.executionNoun()+" “"+escapeAndTruncateLine(id)+"”", pageURL("execution", "id", id), "")
				return m.attributeFindings(found, m.executionStoreName(), "", nil), nil
			}
			if unlessBadID(err) != nil {
				return nil, err
			}
		}
	}
	return nil, nil
}

// findDeliveries finds the delivery that has the typed ID, and the deliveries of the event that has it.
func (m *monitor) findDeliveries(r *pageRequest, typed string) (found findingList, _ error) {
	if m.outboxStore == nil {
		return nil, nil
	}
	for _, text := range readingsOf(typed) {
		deliveries, err := m.outboxStore.Named(r.ctx, text)
		if unlessBadID(err) != nil {
			return nil, err
		}
		slices.SortFunc(deliveries, func(a, b outbox.Delivery) int { return strings.Compare(a.ID, b.ID) })
		for _, d := range deliveries {
			name := "The delivery of “" + escapeAndTruncateLine(d.Message.ID) + "” to " + escapeAndTruncateLine(d.Handler)
			found.add(urgencyNote, name, pageURL("delivery", "id", d.ID), escapeAndTruncateLine(r.newDeliveryRow(&d).ShownStatus()))
		}
		if len(found) > 0 {
			break
		}
	}
	return m.attributeFindings(found, "Outbox", "", nil), nil
}

// resolveSearchedPrefix handles the search box of a store or a queue, which submits a prefix and no other filter. It sets f.Prefix to the
// first reading of the typed text with which an ID starts. It also looks for the exact ID in all parts. It returns the URL of a sole match
// if the list would be empty, and otherwise puts the matches into r.elsewhere. A bulk action must not call it, because a shorter prefix
// selects more runs.
func (m *monitor) resolveSearchedPrefix(r *pageRequest, f *executionFilter) (redirectURL string, _ error) {
	if f.Prefix == "" || f.Definition != "" || f.Parent != "" || len(f.Statuses)+len(f.Labels) > 0 || f.Period.IsSet() {
		return "", nil
	}
	typed := r.query.Get("prefix")
	prefix, err := m.findStoredPrefix(r, typed)
	f.Prefix = cmp.Or(prefix, f.Prefix)
	if err != nil || r.query.Get("after") != "" {
		return "", err
	}
	result := m.site.findID(r, typed)
	if address := result.onlyMatch(); address != "" && prefix == "" {
		return m.unscoped(address), nil
	}
	listed := m.scoped(pageURL("execution", "id", prefix))
	r.elsewhere = append(slices.DeleteFunc(result.Matches, func(match finding) bool { return match.URL == listed }), result.Unreadable...)
	return "", nil
}

// findStoredPrefix returns the first reading of the typed text with which the ID of an execution starts, or "".
func (m *monitor) findStoredPrefix(r *pageRequest, typed string) (string, error) {
	for _, prefix := range readingsOf(typed) {
		found, err := m.executionStore.HasMatch(r.ctx, mongostore.ListOptions{IDPrefix: prefix})
		if found {
			return prefix, nil
		}
		if err != nil && !errors.Is(err, mongostore.ErrInvalid) { // the store may accept another reading
			return "", err
		}
	}
	return "", nil
}
