package runquery

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Target is a run with the details that the monitor checks before it cancels or resumes many runs.
type Target struct {
	Row
	Generation      string // the run's generation ID in hexadecimal, or empty if the snapshot is damaged
	IsAskedToCancel bool
}

// FindTargets returns the runs with these IDs that exist, keyed by ID. The server extracts Generation and IsAskedToCancel from each
// snapshot, because the snapshots of thousands of runs may be too large to fetch.
func (q *Queue) FindTargets(ctx context.Context, ids []string) (map[string]Target, error) {
	if len(ids) == 0 {
		return nil, nil
	}
	snapshot := rawbson.Op("$cond", bson.A{rawbson.Op("$eq", bson.A{rawbson.Op("$type", "$data"), "string"}), "$data", ""})
	search := func(operator, pattern string) bson.D {
		return rawbson.Op(operator, bson.D{{Key: "input", Value: snapshot}, {Key: "regex", Value: pattern}})
	}
	fields := append(bson.D{
		{Key: "generation", Value: search("$regexFind", runformat.GenerationPattern)},
		{Key: "cancel", Value: search("$regexMatch", runformat.CancelPattern)},
	}, rowProjection...)
	docs, err := q.findRuns(ctx, document.Query{Filter: document.AnyID(ids), Fields: fields})
	targets := make(map[string]Target, len(docs))
	for _, doc := range docs {
		t := Target{Row: q.decodeRow(doc), Generation: rawbson.String(doc.Lookup("generation", "captures", "0"))}
		t.IsAskedToCancel, _ = doc.Lookup("cancel").BooleanOK()
		targets[t.ID] = t
	}
	return targets, err
}
