package runquery

import (
	"context"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// publishedAttempts is the field lease.steps of a run's document, which lists the step attempts in progress. Seq and Token identify the
// wake event and the lease of the engine that wrote the field. Without them, ReadAttempts would return the attempts of a crashed engine
// after another engine has taken over the run.
type publishedAttempts struct {
	Seq      int64               `bson:"seq"`
	Token    string              `bson:"token"`
	Attempts []runformat.Attempt `bson:"attempts"`
}

// PublishAttempts stores the step attempts in progress, so that other processes can show them. wake is the event that the engine is
// handling. If the engine has lost the lease of that event, nothing is stored.
func (q *Queue) PublishAttempts(ctx context.Context, wake mongostore.OutboxEntry, attempts []runformat.Attempt) error {
	ctx, cancel := q.storeInternals.WithOpTimeout(ctx)
	defer cancel()
	filter := append(document.ByID(wake.ExecutionID), bson.E{Key: "lease.token", Value: wake.Token})
	update := rawbson.MustMarshal(rawbson.Op("$set", rawbson.Op("lease.steps", publishedAttempts{wake.Seq, wake.Token, attempts})))
	_, err := q.storeInternals.Executions().UpdateOne(ctx, filter, update)
	return err
}

// ReadAttempts returns the attempts that PublishAttempts last stored for a run, or nil if they are outdated or damaged.
func (q *Queue) ReadAttempts(ctx context.Context, id string) ([]runformat.Attempt, error) {
	fields := bson.D{{Key: "lease.token", Value: 1}, {Key: "lease.steps", Value: 1}, {Key: "outbox.seq", Value: 1}}
	docs, err := q.findRuns(ctx, document.Query{Filter: document.ByID(id), Fields: fields})
	if len(docs) == 0 {
		return nil, err
	}
	var p publishedAttempts
	seq, _ := rawbson.WholeNumber(docs[0].Lookup("outbox", "0", "seq"))
	isValid := docs[0].Lookup("lease", "steps").Unmarshal(&p) == nil
	if !isValid || p.Seq != seq || p.Token != document.LeaseOf(docs[0]).Token {
		return nil, nil
	}
	return p.Attempts, nil
}
