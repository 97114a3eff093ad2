package runquery

import (
	"context"
	"errors"
	"iter"
	"math"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/cursor"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// FailureCounts holds the numbers of retrying runs that flow.Stats reports. Failing counts the retrying runs that need an operator's
// attention (see Failure.IsStuck). Blocked counts the failing runs that are blocked by a bug in their workflow.
type FailureCounts struct {
	Retrying, Failing, Blocked int
	OldestFailure              time.Time
	RetryingByWorkflow         map[string]int
	FailingByWorkflow          map[string]int
	IsPartial                  bool // CountFailures stopped at maxRuns, so the true numbers may be higher
}

const retryingRunsBatchSize = 1001

// CountFailures counts the retrying runs. It finds them with the two searches of scanRetryingRuns. If maxRuns is positive, each search
// reads at most that many runs.
func (q *Queue) CountFailures(ctx context.Context, maxRuns int) (c FailureCounts, err error) {
	now := q.store.Now()
	c.RetryingByWorkflow = map[string]int{}
	c.FailingByWorkflow = map[string]int{}
	c.IsPartial, err = q.scanRetryingRuns(ctx, listPosition{}, maxRuns, func(r Row, _ listPosition) bool {
		c.RetryingByWorkflow[r.DefinitionID]++
		c.Retrying++
		if !r.Failure.IsStuck(now) {
			return true
		}
		c.Failing++
		if r.Failure.IsBlocked() {
			c.Blocked++
		}
		c.FailingByWorkflow[r.DefinitionID]++
		if c.OldestFailure.IsZero() || r.Failure.Since.Before(c.OldestFailure) {
			c.OldestFailure = r.Failure.Since
		}
		return true
	})
	return c, err
}

var retryingCursorDigest = cursor.Digest("failing runs")

// Failing returns a page of the runs for which Failure.IsStuck is true, longest stuck first. maxRuns bounds the reads as in CountFailures.
// next is the cursor of the next page, or empty. Returns ErrInvalid if after is not a cursor of this listing.
func (q *Queue) Failing(ctx context.Context, after string, limit, maxRuns int) (rows []Row, next string, _ error) {
	now := q.store.Now()
	return q.listRetryingRuns(ctx, after, limit, maxRuns, func(r Row) bool { return r.Failure.IsStuck(now) })
}

// Retrying is like Failing, but also returns the retrying runs that do not need attention yet.
func (q *Queue) Retrying(ctx context.Context, after string, limit, maxRuns int) (rows []Row, next string, _ error) {
	return q.listRetryingRuns(ctx, after, limit, maxRuns, func(Row) bool { return true })
}

func (q *Queue) listRetryingRuns(
	ctx context.Context, after string, limit, maxRuns int, isWanted func(Row) bool,
) (rows []Row, next string, _ error) {
	last, err := decodeCursor(after, retryingCursorDigest)
	if err != nil {
		return nil, "", err
	}
	_, err = q.scanRetryingRuns(ctx, last, maxRuns, func(r Row, at listPosition) bool {
		switch {
		case !isWanted(r):
		case len(rows) == limit:
			next = last.encodeCursor(retryingCursorDigest)
		default:
			rows = append(rows, r)
			last = at
		}
		return next == ""
	})
	return rows, next, err
}

// AllFailing iterates over all runs for which Failure.IsStuck is true, however many there are. An error ends the iteration.
func (q *Queue) AllFailing(ctx context.Context) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		now := q.store.Now()
		_, err := q.scanRetryingRuns(ctx, listPosition{}, 0, func(r Row, _ listPosition) bool { return !r.Failure.IsStuck(now) || yield(r, nil) })
		if err != nil {
			yield(Row{}, err)
		}
	}
}

// AllRetrying is like AllFailing, but also yields the retrying runs that do not need attention yet.
func (q *Queue) AllRetrying(ctx context.Context) iter.Seq2[Row, error] {
	return func(yield func(Row, error) bool) {
		if _, err := q.scanRetryingRuns(ctx, listPosition{}, 0, func(r Row, _ listPosition) bool { return yield(r, nil) }); err != nil {
			yield(Row{}, err)
		}
	}
}

// scanRetryingRuns calls visit for each run that has a Failure, until visit returns false. It makes two searches. The first reads the index
// of failing runs. Older runs may be missing from that index, so the second search reads the RETRYING runs and visits those that the index
// lacks. If the index does not exist, the searches read the RETRYING runs and then the RUNNING runs instead. If maxRuns is positive, each
// search reads at most that many runs.
func (q *Queue) scanRetryingRuns(
	ctx context.Context, at listPosition, maxRuns int, visit func(Row, listPosition) bool,
) (isPartial bool, _ error) {
	size := retryingRunsBatchSize
	if maxRuns > 0 {
		size = maxRuns
	}
	for {
		docs, err := q.findRuns(ctx, retryingRunsQuery(at, size))
		if errors.Is(err, errIndexMissing) {
			at = listPosition{phase: phaseByID}
			continue
		}
		if err != nil {
			return false, err
		}
		for _, doc := range docs {
			r := q.decodeRow(doc)
			at.runID = r.ID
			at.sortTime, _ = doc.Lookup("run", "failing", "stuck_at").AsFloat64OK()
			if isNew := at.phase != phaseMissingTime || !r.isInFailingIndex; isNew && r.Failure != nil && !visit(r, at) {
				return isPartial, nil
			}
		}
		hasMore := len(docs) == size
		isPartial = isPartial || hasMore && maxRuns > 0
		switch {
		case hasMore && maxRuns <= 0:
		case at.phase == phaseByTime:
			at = listPosition{phase: phaseMissingTime}
		case at.phase == phaseByID:
			at = listPosition{phase: phaseRunningByID}
		default:
			return isPartial, nil
		}
	}
}

func retryingRunsQuery(after listPosition, limit int) document.Query {
	const stuckAtPath = "run.failing.stuck_at"
	laterID := bson.E{Key: "_id", Value: rawbson.Op("$gt", after.runID)}
	if after.phase != phaseByTime {
		filter := bson.D{{Key: "status", Value: runformat.Retrying}, laterID}
		if after.phase == phaseRunningByID {
			filter[0].Value = runformat.Running
		}
		return document.Query{Filter: filter, Fields: rowProjection, Sort: document.OnlyID, Limit: limit}
	}
	// Exclude finished runs. Older ones may still have run.failing, and could otherwise fill the batch.
	unfinished := bson.E{Key: "finished_at", Value: rawbson.Op("$exists", false)}
	filter := bson.D{{Key: stuckAtPath, Value: rawbson.Op("$gte", math.Inf(-1))}, unfinished}
	if after.runID != "" {
		filter = rawbson.Op("$or", bson.A{
			bson.D{{Key: stuckAtPath, Value: after.sortTime}, laterID, unfinished},
			bson.D{{Key: stuckAtPath, Value: rawbson.Op("$gt", after.sortTime)}, unfinished},
		})
	}
	return document.Query{Filter: filter, Fields: rowProjection, Sort: indexes.FailingRuns.Keys, Hint: indexes.FailingRuns.Keys, Limit: limit}
}
