package runquery

import (
	"context"
	"slices"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
)

// PausedIDs returns the sorted IDs of all paused executions that listing selects, starting after afterID. The result can include executions
// that do not match, so the caller must check each one; see document.Listing.Query. PausedIDs also works on a store whose executions are
// not runs.
func (q *Queue) PausedIDs(ctx context.Context, listing document.Listing, afterID string) (ids []string, _ error) {
	listing.Paused = true
	query := listing.Query(afterID, 0).WithFields(document.OnlyID)
	query.Sort = nil // sort in Go: no index has this order, and the server limits the memory that a sort may use
	docs, err := q.findRunsEvenWithoutIndex(ctx, query)
	for _, doc := range docs {
		ids = append(ids, rawbson.String(doc.Lookup("_id")))
	}
	slices.Sort(ids)
	return slices.Compact(ids), err // the index scan can return an execution twice if its due_at changes meanwhile
}
