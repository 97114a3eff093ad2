package mongostore

import (
	"context"
	"maps"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// EarlierDeadLetters returns the other dead letters that must be requeued with the given ones to keep the order: those that a relay
// delivers before one of them in the same execution. The results have no payloads. It ignores entries that are not dead letters, and
// malformed ones, which can never be delivered.
func (q adminQueries) EarlierDeadLetters(ctx context.Context, entries []Entry) (earlier []Entry, err error) {
	keys, err := validateEntryKeys(entries)
	if err != nil {
		return nil, err
	}
	selected := map[string]map[string]bool{} // by execution ID and entry ID
	for i, key := range keys {
		if selected[key.executionID] == nil {
			selected[key.executionID] = map[string]bool{}
		}
		selected[key.executionID][entries[i].EntryID()] = true
	}
	const executionsPerRead = 100
	for ids := range slices.Chunk(slices.Sorted(maps.Keys(selected)), executionsPerRead) {
		query := document.Query{Filter: rawbson.Op("_id", rawbson.Op("$in", ids)), Fields: document.DeadLettersWithoutPayloads}
		docs, err := q.findExecutionDocs(withoutSession(ctx), query)
		if err != nil {
			return nil, wrapDriverError("list dead letters", "", err)
		}
		for _, doc := range docs {
			isSelected := selected[rawbson.String(doc.Lookup("_id"))]
			earlier = append(earlier, unselectedBeforeLastSelected(q.readRequeueableEntries(doc), isSelected)...)
		}
	}
	return earlier, nil
}

// readRequeueableEntries returns the entries of a document's dead letters in delivery order, without the malformed ones.
func (s *Store) readRequeueableEntries(doc bson.Raw) (entries []Entry) {
	r := document.ReadFound(doc)
	keys := map[string]entryKey{}
	for _, raw := range r.Documents("dead") {
		e := withoutPayload(s.readDeadLetter(r.ID, raw).Entry)
		if key, err := entryKeyOf(e); err == nil && document.CanRequeue(raw, key.Key) {
			keys[e.EntryID()] = key
			entries = append(entries, e)
		}
	}
	slices.SortStableFunc(entries, func(a, b Entry) int { return compareDeliveryOrder(keys[a.EntryID()], keys[b.EntryID()]) })
	return slices.CompactFunc(entries, func(a, b Entry) bool { return a.EntryID() == b.EntryID() })
}

func unselectedBeforeLastSelected(entries []Entry, selectedIDs map[string]bool) []Entry {
	isSelected := func(e Entry) bool { return selectedIDs[e.EntryID()] }
	for i, e := range slices.Backward(entries) {
		if isSelected(e) {
			return slices.DeleteFunc(entries[:i], isSelected)
		}
	}
	return nil
}
