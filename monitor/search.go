package monitor

import (
	"cmp"
	"errors"
	"slices"
	"strings"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/admin"
)

// searchPage lists the stores and queues in which an ID was found. Its URLs already have the parameter "queue".
type searchPage struct {
	ID         string
	Matches    []partLink
	Unreadable findingList
	Listings   []partLink // for each part, a link to the executions whose IDs start with ID
}

// loadSearch looks for the query parameter "id" in all stores and queues. It redirects to the match if there is exactly one, and every
// store and queue could be read.
func (s *site) loadSearch(r *pageRequest) (loadedPage, error) {
	data := &searchPage{ID: r.query.Get("id")}
	parts := s.parts()
	if admin.TrimInvisible(data.ID) == "" {
		return loadedPage{redirectURL: pageURL(sitePageName)}, nil
	}
	found := make([]string, len(parts))
	errs := callConcurrently(len(parts), func(i int) (err error) {
		found[i], err = parts[i].findPageOfID(r, data.ID)
		return err
	})
	for i, m := range parts {
		if found[i] != "" {
			data.Matches = append(data.Matches, partLink{Name: m.partName(), URL: m.scoped(found[i])})
		} else if errs[i] != nil {
			data.Unreadable.addUnreadable(m.partName(), m.scoped(pageURL("overview")), errs[i])
		}
		if m.executionStore != nil {
			data.Listings = append(data.Listings, partLink{Name: m.partName(), URL: m.scoped(pageURL("executions", "prefix", data.ID))})
		}
	}
	if len(data.Matches) == 1 && len(data.Unreadable) == 0 {
		return loadedPage{redirectURL: data.Matches[0].URL}, nil
	}
	data.Unreadable.addUnshownParts(r.ctx, "that store")
	return loadedPage{title: "Search", templateData: data}, nil
}

// findPageOfID returns the URL of the page that shows the execution, entry or delivery with the typed ID, or "" if there is none. It
// queries only by _id, so it works even if the store's indexes are missing.
func (m *monitor) findPageOfID(r *pageRequest, typed string) (_ string, firstErr error) {
	for _, text := range readingsOf(typed) {
		if m.outboxStore != nil && strings.Contains(text, ":") {
			d, err := m.outboxStore.Delivery(r.ctx, text)
			if d != nil {
				return pageURL("delivery", "id", text), nil
			}
			firstErr = cmp.Or(firstErr, unlessBadID(err))
		}
		for _, id := range slices.Compact([]string{text, admin.ExecutionIDOfEntryID(text)}) {
			if id == "" || m.executionStore == nil {
				continue
			}
			summary, err := m.executionStore.FindSummary(r.ctx, id)
			if summary != nil {
				return pageURL("execution", "id", id), nil
			}
			if unlessBadID(err) != nil {
				return "", err
			}
		}
	}
	return "", firstErr
}

// resolveSearchedPrefix handles the search box of a store or a queue, which submits a prefix and no other filter. It sets f.Prefix to the
// first reading of the typed text with which an ID starts. If there is none, it returns the URL of the entry or delivery with that ID, if
// any. A bulk action must not call it, because a shorter prefix selects more runs.
func (m *monitor) resolveSearchedPrefix(r *pageRequest, f *executionFilter) (redirectURL string, _ error) {
	if f.Prefix == "" || f.Definition != "" || f.Parent != "" || len(f.Statuses)+len(f.Labels) > 0 || f.Period.IsSet() {
		return "", nil
	}
	typed := r.query.Get("prefix")
	for _, prefix := range readingsOf(typed) {
		found, err := m.executionStore.HasMatch(r.ctx, mongostore.ListOptions{IDPrefix: prefix})
		if found {
			f.Prefix = prefix
			return "", nil
		}
		if err != nil && !errors.Is(err, mongostore.ErrInvalid) { // the store may accept another reading
			return "", err
		}
	}
	return m.findPageOfPastedID(r, typed)
}

// findPageOfPastedID handles an entry ID or a delivery ID that was typed into the search box for execution IDs. It returns the URL of the
// entry's execution or of the delivery, or "" if there is none.
func (m *monitor) findPageOfPastedID(r *pageRequest, typed string) (string, error) {
	hasOutbox := m.requireOutboxStoreReady(r.ctx) == nil
	for _, text := range readingsOf(typed) {
		if hasOutbox && strings.Contains(text, ":") { // try the outbox first, because a delivery ID can look like an entry ID
			// Ignore an error of the outbox, so that it cannot break a search for executions.
			if d, _ := m.outboxStore.Delivery(r.ctx, text); d != nil {
				return pageURL("delivery", "id", text), nil
			}
		}
		if id := admin.ExecutionIDOfEntryID(text); id != "" {
			summary, err := m.executionStore.FindSummary(r.ctx, id)
			if summary != nil || err != nil {
				return pageURL("execution", "id", id), err
			}
		}
	}
	return "", nil
}
