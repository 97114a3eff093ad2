package runquery

import (
	"context"
	"strings"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"

	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/document"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// This file lists the schedules of cron.Register. There may be millions, so the other queries on schedules leave them out.

// IsEditable reports whether this is a schedule of cron.Register, as opposed to one of Workflow.Schedule.
func (s Schedule) IsEditable() bool { return strings.HasPrefix(s.ID, runformat.CronPrefix) }

// CheckEditableSchedules returns a page of the schedules of cron.Register with their states, sorted by ID. It examines up to limit runs
// whose IDs begin with runformat.CronPrefix, and omits the deleted and cancelled schedules. Pass an empty after for the first page, and the
// returned next for the following page. next is empty on the last page.
func (q *Queue) CheckEditableSchedules(
	ctx context.Context, now time.Time, after string, limit int,
) (_ []CheckedSchedule, next string, _ error) {
	schedules, next, err := q.findEditableSchedules(ctx, after, limit)
	if err != nil {
		return nil, "", err
	}
	checked, err := q.checkSchedules(ctx, now, schedules)
	return checked, next, err
}

// HasEditableSchedules reports whether the queue may have a schedule of cron.Register. It examines only the first unfinished run whose ID
// begins with runformat.CronPrefix, and also returns true if there is a second such run.
func (q *Queue) HasEditableSchedules(ctx context.Context) (bool, error) {
	schedules, next, err := q.findEditableSchedules(ctx, "", 1)
	return len(schedules) > 0 || next != "", err
}

func (q *Queue) findEditableSchedules(ctx context.Context, after string, limit int) (found []Schedule, next string, _ error) {
	const afterAllIDs = "cron!" // "!" sorts right after the space in CronPrefix
	filter := bson.D{
		{Key: "status", Value: rawbson.Op("$in", []string{runformat.Running, runformat.Waiting, runformat.Retrying})},
		{Key: "_id", Value: bson.D{{Key: "$gt", Value: max(after, runformat.CronPrefix)}, {Key: "$lt", Value: afterAllIDs}}},
	}
	query := document.Query{Filter: filter, Fields: scheduleProjection, Sort: document.OnlyID, Limit: limit + 1}
	query.Hint = indexes.Ascending("status", "_id")
	docs, err := q.findRunsEvenWithoutIndex(ctx, query)
	if len(docs) > limit {
		docs = docs[:limit]
		next = rawbson.String(docs[limit-1].Lookup("_id"))
	}
	for _, doc := range docs {
		if s, ok := decodeEditableSchedule(q.decodeRow(doc), doc); ok {
			found = append(found, s)
		}
	}
	return found, next, err
}

func decodeEditableSchedule(r Row, doc bson.Raw) (s Schedule, ok bool) {
	if !runformat.HasCronName(r.ID, rawbson.String(doc.Lookup("definition_id"))) {
		return s, false
	}
	s = Schedule{Row: r, Name: strings.TrimPrefix(r.ID, runformat.CronPrefix)}
	run, _ := s.decodeState(doc)
	if s.Err != nil {
		return s, true
	}
	state := run.CurrentCron(r.Status)
	s.Spec = state.CronSpec
	s.Last = state.Due
	s.Next = state.Next
	if state.SkipOverlap && !state.Due.IsZero() && !state.LastRun.IsZero() {
		s.lastUnskippedRunID = runformat.ScheduledRunID(s.Name, state.LastRun)
	}
	return s, state.Cron != ""
}
