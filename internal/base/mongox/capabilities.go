package mongox

import (
	"context"
	"errors"
	"fmt"
	"log/slog"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/internal/base/rawbson"
)

// ErrNoPipelineUpdates means that the server accepts updates, but none with an aggregation pipeline.
var ErrNoPipelineUpdates = errors.New("the server refuses updates with an aggregation pipeline")

// UseMongoDB is the remedy for ErrNoPipelineUpdates.
const UseMongoDB = "use MongoDB itself, version 6.0 or later, instead of a compatible server such as Amazon DocumentDB"

// CheckPipelineUpdates sends an update with a pipeline that matches nothing. It returns ErrNoPipelineUpdates if the server
// rejects that update but accepts a plain one. Any other error, such as a missing privilege, leaves the question open.
func CheckPipelineUpdates(ctx context.Context, coll *mongo.Collection) error {
	coll = coll.Clone(options.Collection().SetWriteConcern(writeconcern.W1())) // nothing changes, so nothing needs a majority
	matchNothing := rawbson.Op("_id", "")
	_, err := coll.UpdateOne(ctx, matchNothing, bson.A{rawbson.Op("$set", rawbson.Op(rawbson.AbsentField, "$$REMOVE"))})
	if err == nil || IsNotSent(err) || IsOutcomeUnknown(err) {
		return err
	}
	if _, plainErr := coll.UpdateOne(ctx, matchNothing, rawbson.NoChange()); plainErr != nil {
		return plainErr
	}
	return fmt.Errorf("%w: %w", ErrNoPipelineUpdates, err)
}

// LogIfNoPipelineUpdates logs an error if the server lacks pipeline updates. Ordinary work needs none, so the lack would
// otherwise show only after a failure or a crash.
func LogIfNoPipelineUpdates(ctx context.Context, coll *mongo.Collection, log *slog.Logger) {
	if err := CheckPipelineUpdates(ctx, coll); errors.Is(err, ErrNoPipelineUpdates) {
		log.Error("mongostore: this server is not supported, and work that fails or crashes will never continue; "+UseMongoDB,
			"collection", coll.Name(), "error", err)
	}
}
