package runquery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
)

// The tally is one document that counts the runs that finished in the last day, so that the monitor need not read them all. Engines add
// runs in the order of finished_at, and store the counts and their progress in one compare-and-swap. A crash, or two engines that update
// the tally at once, therefore cannot count a run twice.

const (
	// TallyID is the _id of the document that counts finished runs, in a queue's counters collection.
	TallyID = "finished_runs"
	// FineStep is the resolution of the counts of finished runs for the last hour: each Count covers a period of this length.
	FineStep = 5 * time.Minute
	// CoarseStep is the resolution of the older counts of finished runs, which go back one day.
	CoarseStep = time.Hour

	// minAgeToTally is how long ago a run must have finished to be counted. Without this delay, a slow commit or a clock that is behind
	// could store a finished_at that the tally has already passed, and the run would never be counted.
	minAgeToTally   = 30 * time.Second
	tallyBatchSize  = 10_000
	maxTallyEntries = 10_000 // keeps the document below 16 MiB
)

// Count describes the runs of one workflow that finished with one status in one period.
type Count struct {
	Start    int64   `bson:"start"`    // the start of the period, in Unix seconds
	Workflow string  `bson:"workflow"` // empty in a Count that combines all further workflows once the tally has maxTallyEntries
	Status   string  `bson:"status"`
	Runs     int64   `bson:"runs"`
	Timed    int64   `bson:"timed"`       // the number of runs whose start time, and therefore duration, is known
	Seconds  float64 `bson:"seconds"`     // the sum of the known durations
	Longest  float64 `bson:"max_seconds"` // the longest known duration, in seconds
}

// Add adds the runs of other to c.
func (c *Count) Add(other Count) {
	c.Runs += other.Runs
	c.Timed += other.Timed
	c.Seconds += other.Seconds
	c.Longest = max(c.Longest, other.Longest)
}

type finishedRunsTally struct {
	Until  float64 `bson:"until"` // Counts includes the runs that finished up to this time, in Unix seconds
	Counts []Count `bson:"counts"`

	expectedStoredUntil any // Until as last read or written, or nil; replaceTally writes only if the database still has this value
}

// DayStart returns the start of the last 24 periods of CoarseStep, including the current one. At 14:20, that is 15:00 yesterday.
func DayStart(now time.Time) time.Time { return now.Truncate(CoarseStep).Add(-23 * CoarseStep) }

// HourStart returns the start of the last 12 periods of FineStep, including the current one. At 14:22, that is 13:25.
func HourStart(now time.Time) time.Time { return now.Truncate(FineStep).Add(-11 * FineStep) }

// readTally returns the stored counts of finished runs. The tally is unusable if its document is missing or damaged, or if its Until is
// before DayStart or over an hour in the future. readTally then returns no counts and an Until just before DayStart, so that the day's runs
// are counted again.
func (q *Queue) readTally(ctx context.Context, now time.Time) (t finishedRunsTally, _ error) {
	ctx, cancel := q.storeInternals.WithOpTimeout(mongox.WithoutSession(ctx))
	defer cancel()
	doc, err := q.storeInternals.Counters().FindOne(ctx, document.ByID(TallyID)).Raw()
	if err != nil && !errors.Is(err, mongo.ErrNoDocuments) {
		return t, fmt.Errorf("flow: read the tally of finished runs: %w", err)
	}
	oldest := document.Seconds(DayStart(now).Add(-time.Microsecond))
	if err != nil || bson.Unmarshal(doc, &t) != nil || !(t.Until >= oldest && t.Until <= document.Seconds(now.Add(CoarseStep))) {
		t = finishedRunsTally{Until: oldest}
	}
	if until := doc.Lookup("until"); !rawbson.IsMissing(until) {
		t.expectedStoredUntil = until
	}
	return t, nil
}

// UpdateTally adds the runs that have finished since the last update to the stored counts. It reads each run once, and writes nothing if no
// run has finished. If another process updates the counts at the same time, UpdateTally leaves the work to that process.
//
// UpdateTally counts the runs in the database. If each engine instead counted in memory the runs that it finishes, a crash could lose runs
// or count them twice. In return, it misses a run that is deleted, resumed or rerun before it has been counted.
func (q *Queue) UpdateTally(ctx context.Context) error {
	now := q.store.Now()
	end := document.Seconds(now.Add(-minAgeToTally))
	t, err := q.readTally(ctx, now)
	for isReplaced := true; err == nil && isReplaced && t.Until < end; {
		var until float64
		var counts []Count
		if until, err = q.nthFinishTime(ctx, t.Until, end, tallyBatchSize, 1); err == nil {
			until = cmp.Or(until, end)
			counts, err = q.countFinished(ctx, t.Until, until)
		}
		if err != nil || len(counts) == 0 {
			break
		}
		t.Until = until
		t.Counts = compactCounts(append(t.Counts, counts...), now)
		isReplaced, err = q.replaceTally(ctx, &t)
	}
	return err
}

func (q *Queue) replaceTally(ctx context.Context, t *finishedRunsTally) (isReplaced bool, _ error) {
	ctx, cancel := q.storeInternals.WithOpTimeout(ctx)
	defer cancel()
	filter := append(document.ByID(TallyID), bson.E{Key: "until", Value: rawbson.Op("$eq", t.expectedStoredUntil)})
	update := rawbson.MustMarshal(rawbson.Op("$set", t))
	res, err := q.storeInternals.Counters().UpdateOne(ctx, filter, update, options.UpdateOne().SetUpsert(t.expectedStoredUntil == nil))
	if mongo.IsDuplicateKeyError(err) {
		return false, nil
	}
	t.expectedStoredUntil = t.Until
	return err == nil && res.MatchedCount+res.UpsertedCount > 0, err
}

func finishedBetweenFilter(after, until float64) bson.D {
	return rawbson.Op("finished_at", bson.D{{Key: "$gt", Value: after}, {Key: "$lte", Value: until}})
}

// nthFinishTime returns the n-th earliest finished_at in (after, until] if order is 1, and the n-th latest if order is -1. It returns 0 if
// fewer than n runs finished in that period.
func (q *Queue) nthFinishTime(ctx context.Context, after, until float64, n, order int) (float64, error) {
	docs, err := q.findRuns(ctx, document.Query{
		Filter: finishedBetweenFilter(after, until), Fields: bson.D{{Key: "_id", Value: 0}, {Key: "finished_at", Value: 1}},
		Sort: rawbson.Op("finished_at", order), Hint: indexes.Ascending("finished_at", "_id"), Skip: n - 1, Limit: 1,
	})
	if len(docs) == 0 {
		return 0, err
	}
	at, _ := docs[0].Lookup("finished_at").AsFloat64OK()
	return at, nil
}

// countFinished counts the runs with a finished_at in (after, until], grouped by workflow, status and period of FineStep.
func (q *Queue) countFinished(ctx context.Context, after, until float64) (counts []Count, _ error) {
	op := func(name string, args ...any) bson.D { return rawbson.Op(name, bson.A(args)) }
	isTimed := rawbson.Op("$isNumber", "$"+startedAtPath)
	duration := rawbson.Cond(isTimed, op("$max", 0, op("$subtract", "$finished_at", "$"+startedAtPath)), 0)
	key := bson.D{
		{Key: "start", Value: op("$multiply", rawbson.Op("$floor", op("$divide", "$finished_at", FineStep.Seconds())), FineStep.Seconds())},
		{Key: "workflow", Value: "$definition_id"}, {Key: "status", Value: "$status"},
	}
	filter := append(finishedBetweenFilter(after, until), bson.E{Key: "$expr", Value: op("$ne", "$run.kind", KindSchedule)})
	docs, err := q.aggregateRuns(ctx, rawbson.Op("$match", filter), rawbson.Op("$group", bson.D{
		{Key: "_id", Value: key}, {Key: "runs", Value: rawbson.Op("$sum", 1)},
		{Key: "timed", Value: rawbson.Op("$sum", rawbson.Cond(isTimed, 1, 0))},
		{Key: "seconds", Value: rawbson.Op("$sum", duration)}, {Key: "max_seconds", Value: rawbson.Op("$max", duration)},
	}))
	for _, doc := range docs {
		var c Count
		if bson.Unmarshal(doc, &c) == nil && doc.Lookup("_id").Unmarshal(&c) == nil { // otherwise the group's runs are damaged
			counts = append(counts, c)
		}
	}
	return counts, err
}

// compactCounts drops the counts from before DayStart, merges older five-minute counts into hourly ones, and sorts the result.
func compactCounts(counts []Count, now time.Time) []Count {
	merged := map[Count]Count{}
	for _, c := range counts {
		if c.Start < DayStart(now).Unix() {
			continue
		}
		// Keep the five-minute counts for an extra hour. Otherwise a monitor whose clock is behind could show the runs of a whole hour as
		// if they had finished in five minutes.
		if c.Start < HourStart(now).Truncate(CoarseStep).Add(-CoarseStep).Unix() {
			c.Start = time.Unix(c.Start, 0).Truncate(CoarseStep).Unix()
		}
		key := Count{Start: c.Start, Workflow: c.Workflow, Status: c.Status}
		if _, exists := merged[key]; !exists && len(merged) >= maxTallyEntries {
			key.Workflow = ""
		}
		sum := cmp.Or(merged[key], key)
		sum.Add(c)
		merged[key] = sum
	}
	return slices.SortedFunc(maps.Values(merged), func(a, b Count) int {
		return cmp.Or(cmp.Compare(a.Start, b.Start), cmp.Compare(a.Workflow, b.Workflow), cmp.Compare(a.Status, b.Status))
	})
}

// Finished describes the runs that have finished since DayStart.
type Finished struct {
	// Counts is sorted by period, workflow and status. A period lasts FineStep, but one before HourStart may last CoarseStep.
	Counts []Count
	// The runs that finished between GapFrom and GapUntil are missing from Counts, because no engine has counted them yet. Both times are
	// zero if Counts is complete.
	GapFrom, GapUntil time.Time
}

// ReadFinished returns the stored counts of finished runs, plus the runs that no engine has added to the tally yet. If there are more than
// maxRuns of those, it counts only the latest maxRuns, and reports the rest as a gap.
func (q *Queue) ReadFinished(ctx context.Context, now time.Time, maxRuns int) (f Finished, _ error) {
	t, err := q.readTally(ctx, now)
	if err != nil {
		return f, err
	}
	end := document.Seconds(now.Truncate(FineStep).Add(FineStep - time.Microsecond))
	after, err := q.nthFinishTime(ctx, t.Until, end, maxRuns+1, -1)
	if err != nil {
		return f, err
	}
	if after != 0 {
		f.GapFrom = document.Time(t.Until)
		f.GapUntil = document.Time(after)
	}
	latest, err := q.countFinished(ctx, cmp.Or(after, t.Until), end)
	f.Counts = compactCounts(append(t.Counts, latest...), now)
	return f, err
}
