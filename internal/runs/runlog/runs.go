package runlog

import (
	"context"
	"errors"
	"slices"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// storedRun is the snapshot of a run. This package only reads runs; package flow commits them.
type storedRun struct {
	mongostore.Header
	runformat.State
}

// ErrRunEnded means that the run of an activation has finished, was deleted or has a new generation.
var ErrRunEnded = errors.New("the run was terminated or deleted")

// IsFinalReadError reports whether reading a run or its stream again would fail in the same way.
func IsFinalReadError(err error) bool {
	matches := func(target error) bool { return errors.Is(err, target) }
	return mongox.IsAccessDenied(err) ||
		slices.ContainsFunc([]error{mongostore.ErrNotFound, mongostore.ErrInvalid, mongostore.ErrDamaged, mongo.ErrClientDisconnected}, matches)
}

const objectIDTextSize = 24

// originField projects the Stream.Origin of a run's snapshot, for originOf.
var originField = bson.E{Key: "origin", Value: document.SnapshotStringExpr(runformat.StreamOriginMember, objectIDTextSize)}

var (
	endedPeriodsField = bson.E{Key: "periods", Value: document.SnapshotArrayExpr(runformat.EndedPeriodsMember)}
	orphansField      = bson.E{Key: "orphans", Value: document.SnapshotArrayExpr(runformat.OrphansMember)}
)

func originOf(doc bson.Raw) bson.ObjectID { return objectIDIn(doc, originField.Key) }

func objectIDIn(doc bson.Raw, field string) bson.ObjectID {
	id, _ := bson.ObjectIDFromHex(document.SnapshotString(doc, field))
	return id
}

// HasEnded reports whether the run of g has finished, has been deleted, or has moved on to another generation. It transfers no snapshot.
// Unless mustBeCurrent is set, a former primary may answer with stale data during a failover.
func (s *Store) HasEnded(ctx context.Context, g GenerationID, mustBeCurrent bool) (bool, error) {
	query := document.SnapshotStringQuery([]string{g.Run}, "generation", objectIDTextSize)
	query.Fields = append(query.Fields.(bson.D), bson.E{Key: "status", Value: 1})
	docs, err := s.support.FindAsLoad(ctx, query, mustBeCurrent)
	if err != nil || len(docs) == 0 {
		return err == nil, err
	}
	generation := objectIDIn(docs[0], "member") // zero if the run is damaged
	return runformat.IsFinished(rawbson.String(docs[0].Lookup("status"))) || !generation.IsZero() && generation != g.Generation, nil
}
