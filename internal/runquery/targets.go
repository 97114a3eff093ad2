package runquery

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/document"
	"github.com/execstore/mongostore/internal/rawbson"
	"github.com/execstore/mongostore/internal/runformat"
)

// Target is a run that an operator may cancel or resume.
type Target struct {
	Row
	Generation      string // in hexadecimal; empty if the snapshot is damaged
	IsAskedToCancel bool
}

// CancelIf is flow.Engine.Cancel, but changes nothing if check returns an error. check sees the state that the commit replaces, and
// may be called more than once. Package flow registers it with package hook.
type CancelIf func(ctx context.Context, id string, check func(workflow, status string, state *runformat.State) error) error

// RetryNow is flow.Engine.Resume, but it neither requeues dead letters nor reopens a run that has failed since the caller read it.
// Package flow registers it with package hook.
type RetryNow func(ctx context.Context, id string) error

// CheckSnapshot returns ErrDamaged if an engine cannot decode a run's snapshot. Package flow registers it with package hook.
type CheckSnapshot func(id string, snapshot []byte) error

// FindTargets returns the runs with these IDs that exist, by ID. The server searches each snapshot, which may be too large to
// fetch. The patterns cannot match inside a string, where quotes are escaped.
func (q *Queue) FindTargets(ctx context.Context, ids []string) (map[string]Target, error) {
	if len(ids) == 0 {
		return nil, nil
	}
	snapshot := rawbson.Op("$cond", bson.A{rawbson.Op("$eq", bson.A{rawbson.Op("$type", "$data"), "string"}), "$data", ""})
	search := func(operator, pattern string) bson.D {
		return rawbson.Op(operator, bson.D{{Key: "input", Value: snapshot}, {Key: "regex", Value: pattern}})
	}
	fields := append(bson.D{
		{Key: "generation", Value: search("$regexFind", `,"generation":"([0-9a-f]{24})","input":`)},
		{Key: "cancel", Value: search("$regexMatch", `,"cancel":true[,}]`)},
	}, rowFields...)
	docs, err := q.find(ctx, document.Query{Filter: document.AnyID(ids), Fields: fields})
	targets := make(map[string]Target, len(docs))
	for _, doc := range docs {
		t := Target{Row: q.decodeRow(doc), Generation: rawbson.String(doc.Lookup("generation", "captures", "0"))}
		t.IsAskedToCancel, _ = doc.Lookup("cancel").BooleanOK()
		targets[t.ID] = t
	}
	return targets, err
}
