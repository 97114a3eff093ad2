package runquery

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// UnfinishedChildIDs returns the IDs of all unfinished runs of this queue whose parent has the given ID. It uses the index on parent_id. A
// scan of an index on status could miss a child whose status changes during the scan, because the child then moves within that index.
func (q *Queue) UnfinishedChildIDs(ctx context.Context, parent string) (ids []string, _ error) {
	index := indexes.RunsByParent
	filter := bson.D{{Key: "parent_id", Value: parent}, {Key: "finished_at", Value: nil}, {Key: "$and", Value: bson.A{index.PartialFilter()}}}
	// Use the read concern local. On a new primary, a majority read could miss a child, which would then never be cancelled.
	query := document.Query{Filter: filter, Fields: document.OnlyID, Hint: index.Keys, IsLocal: true}
	docs, err := q.storeInternals.Find(mongox.WithoutSession(ctx), query)
	if err != nil {
		return nil, fmt.Errorf("flow: read the children of run %q: %w", parent, err)
	}
	for _, doc := range docs {
		if id := rawbson.String(doc.Lookup("_id")); id != "" {
			ids = append(ids, id)
		}
	}
	return ids, nil
}

// WithParentIn filters the result of Children, and keeps the undamaged runs whose parent is in the named queue. This is needed because
// Children compares only the parent's ID: if two queues each have a run "order-1", it returns the children of both.
func (q *Queue) WithParentIn(ctx context.Context, queue string, children []Row) ([]Row, error) {
	_, ownQueue := q.store.Origin()
	children = slices.DeleteFunc(slices.Clone(children), func(r Row) bool {
		return r.Err != nil || r.Kind != "" && (r.Kind == KindChild) != (queue == ownQueue)
	})
	var idsToCheck []string
	for _, r := range children {
		if r.Kind != KindChild {
			idsToCheck = append(idsToCheck, r.ID)
		}
	}
	if len(idsToCheck) == 0 {
		return children, nil
	}
	text := rawbson.Op("$convert", bson.D{{Key: "input", Value: "$data"}, {Key: "to", Value: "string"}, {Key: "onError", Value: ""}})
	link := rawbson.Op("$regexFind", bson.D{{Key: "input", Value: text}, {Key: "regex", Value: runformat.ParentQueuePattern}})
	docs, err := q.aggregateRuns(ctx, rawbson.Op("$match", document.AnyID(idsToCheck)), rawbson.Op("$project", rawbson.Op("link", link)))
	hasOtherParent := map[string]bool{}
	for _, doc := range docs {
		hasOtherParent[rawbson.String(doc.Lookup("_id"))] = rawbson.String(doc.Lookup("link", "captures", "0")) != queue
	}
	return slices.DeleteFunc(children, func(r Row) bool { return hasOtherParent[r.ID] }), err
}

// QueueNames returns the name of this queue, and those of the store's other queues that the user may list.
func (q *Queue) QueueNames(ctx context.Context) ([]string, error) {
	ctx, cancel := q.storeInternals.WithOpTimeout(ctx)
	defer cancel()
	_, own := q.store.Origin()
	prefix := strings.TrimSuffix(q.store.Prefix(), runformat.QueuePrefix(own))
	pattern := regexp.MustCompile("^" + regexp.QuoteMeta(prefix) + "flow_(?:([A-Za-z0-9]+)_)?executions$")
	names := []string{own}
	collections, err := q.store.Database().ListCollectionNames(ctx, bson.D{}, options.ListCollections().SetAuthorizedCollections(true))
	for _, collection := range slices.Sorted(slices.Values(collections)) {
		if m := pattern.FindStringSubmatch(collection); m != nil && m[1] != own {
			names = append(names, m[1])
		}
	}
	return names, err
}
