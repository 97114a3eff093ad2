package runquery

import (
	"context"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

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
