package runquery

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// Schedule is the stored state of a schedule. Each schedule is stored as an internal run, which Row describes. Row.Err is also set if the
// snapshot of that run cannot be decoded.
type Schedule struct {
	Row
	Name string
	Spec runformat.CronSpec // zero unless IsEditable
	Last time.Time          // the latest scheduled time that was handled, or the schedule's start if there is none yet
	Next time.Time          // the next scheduled time, or zero if none is stored or the schedule is stopped

	awaitedRunID       string // the ID of the previous run, while the schedule waits for it to finish
	lastUnskippedRunID string // the ID of the latest run that the option SkipOverlap did not skip; may be empty if no later one was skipped
}

// IsStopped reports whether the schedule was cancelled or terminated.
func (s Schedule) IsStopped() bool { return s.Err == nil && s.IsFinished() }

// Schedules returns all schedules of Workflow.Schedule in the queue, sorted by name. It reads one small document for each.
func (q *Queue) Schedules(ctx context.Context) ([]Schedule, error) {
	names, err := q.distinctDefinitionIDs(ctx)
	if err != nil {
		return nil, err
	}
	return q.findSchedules(ctx, names)
}

// CountStoppedSchedules counts the schedules of Workflow.Schedule that were cancelled or terminated. It reads no document of the other
// schedules, only their index keys.
func (q *Queue) CountStoppedSchedules(ctx context.Context) (count int, _ error) {
	// The ID of a schedule's internal run equals its workflow name, so the filter requires the prefix in both. Otherwise the query would
	// also find ordinary failed runs whose ID or workflow name has the prefix, such as "schedule a call".
	const afterAllNames = "schedule!" // "!" sorts right after the space in SchedulePrefix
	hasPrefix := bson.D{{Key: "$gte", Value: runformat.SchedulePrefix}, {Key: "$lt", Value: afterAllNames}}
	filter := bson.D{
		{Key: "definition_id", Value: hasPrefix},
		{Key: "status", Value: rawbson.Op("$in", []string{runformat.Failed, runformat.Cancelled})},
		{Key: "_id", Value: hasPrefix},
	}
	query := document.Query{Filter: filter, Fields: document.OnlyID, Hint: indexes.Ascending("definition_id", "status", "_id")}
	docs, err := q.findRunsEvenWithoutIndex(ctx, query)
	if err != nil {
		return 0, err
	}
	var ids []string
	for _, doc := range docs {
		ids = append(ids, rawbson.String(doc.Lookup("_id")))
	}
	schedules, err := q.findSchedules(ctx, ids)
	for _, s := range schedules {
		if s.IsStopped() {
			count++
		}
	}
	return count, err
}

// ScheduleIDs returns the run IDs that belong to the internal runs of schedules. It reads only the runs whose IDs begin with
// runformat.SchedulePrefix.
func (q *Queue) ScheduleIDs(ctx context.Context, runIDs []string) (ids []string, _ error) {
	schedules, err := q.findSchedules(ctx, runIDs)
	for _, s := range schedules {
		ids = append(ids, s.ID)
	}
	return ids, err
}

var scheduleProjection = append(
	slices.DeleteFunc(slices.Clone(rowProjection), func(e bson.E) bool { return e.Key == "data" }), bson.E{Key: "data", Value: 1})

func (q *Queue) findSchedules(ctx context.Context, workflows []string) (all []Schedule, _ error) {
	ids := slices.DeleteFunc(slices.Clone(workflows), func(name string) bool { return !strings.HasPrefix(name, runformat.SchedulePrefix) })
	if len(ids) == 0 {
		return nil, nil
	}
	docs, err := q.findRuns(ctx, document.Query{Filter: document.AnyID(ids), Fields: scheduleProjection, Sort: document.OnlyID})
	for _, doc := range docs {
		s, ok := decodeSchedule(q.decodeRow(doc), doc)
		if ok && s.Err != nil { // the damaged run may belong to an ordinary workflow; it is no schedule if its workflow has a second run
			n, err := q.countRuns(ctx, rawbson.Op("definition_id", s.ID), 2)
			if err != nil {
				return nil, err
			}
			ok = n < 2
		}
		if ok {
			all = append(all, s)
		}
	}
	return all, err
}

// decodeSchedule decodes the internal run of a schedule. ok is false for a run of an ordinary workflow whose name merely begins with
// "schedule ". The workflow name and the status come from doc, because r lacks them if the run is damaged.
func decodeSchedule(r Row, doc bson.Raw) (s Schedule, ok bool) {
	if rawbson.String(doc.Lookup("definition_id")) != r.ID || rawbson.String(doc.Lookup("status")) == runformat.Done {
		return s, false
	}
	s = Schedule{Row: r, Name: strings.TrimPrefix(r.ID, runformat.SchedulePrefix)}
	state, isWhole := s.decodeState(doc)
	if s.Last, ok = runformat.LastScheduledTime(state.Input); !ok && isWhole {
		return s, false
	}
	if s.Err != nil {
		return s, true
	}
	if chosen := state.ChosenTime; !chosen.IsZero() && chosen.Before(s.Last) {
		s.lastUnskippedRunID = runformat.ScheduledRunID(s.Name, chosen)
	}
	for name, call := range state.Calls {
		if parsed := runformat.ParseCall(name); parsed.Kind == runformat.PreviousRunKind && call.Pending {
			s.awaitedRunID = parsed.Name
		} else if call.Pending && call.Until.After(s.Last) {
			s.Next = call.Until
		}
	}
	return s, true
}

// decodeState decodes the snapshot in doc. If that fails, isWhole is false, and decodeState sets s.Err unless it is already set.
func (s *Schedule) decodeState(doc bson.Raw) (state runformat.State, isWhole bool) {
	err := json.Unmarshal([]byte(rawbson.String(doc.Lookup("data"))), &state)
	if s.Err == nil && err != nil {
		s.Err = &mongostore.DamagedError{ExecutionID: s.ID, Field: "data", Reason: err.Error()}
	}
	return state, err == nil
}

// ScheduledTime parses the time in a run ID such as "daily@2026-01-02T00:00:00Z". ok is false if id is not a run ID of this schedule.
func ScheduledTime(schedule, id string) (at time.Time, ok bool) {
	text, hasPrefix := strings.CutPrefix(id, schedule+"@")
	at, err := time.Parse(time.RFC3339Nano, text)
	return at, hasPrefix && err == nil
}

// LatestRuns returns up to limit runs that a schedule has started, latest first.
func (q *Queue) LatestRuns(ctx context.Context, schedule string, limit int) (latest []Row, _ error) {
	prefix := schedule + "@"
	// A child's ID begins with its parent's ID, so the range of IDs includes children. If a batch ends on a child, the next query skips the
	// remaining children and begins at their parent. Otherwise one run with thousands of children would fill every batch.
	bound := bson.E{Key: "$lt", Value: prefix + ":"} // ":" sorts right after "9", so every timestamp is below this bound
	for range limit + 1 {
		filter := rawbson.Op("_id", bson.D{{Key: "$gte", Value: prefix + "0"}, bound})
		docs, err := q.findRuns(ctx, document.Query{Filter: filter, Fields: rowProjection, Sort: rawbson.Op("_id", -1), Limit: 2 * limit})
		if err != nil {
			return nil, err
		}
		for _, r := range q.decodeRows(docs) {
			bound = bson.E{Key: "$lt", Value: r.ID}
			if _, ok := ScheduledTime(schedule, r.ID); ok && len(latest) < limit {
				latest = append(latest, r)
			} else if end := strings.IndexByte(r.ID[len(prefix):], 'Z'); end >= 0 && !ok {
				bound = bson.E{Key: "$lte", Value: r.ID[:len(prefix)+end+1]}
			}
		}
		if len(latest) == limit || len(docs) < 2*limit {
			break
		}
	}
	return latest, nil
}
