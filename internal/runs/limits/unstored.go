package limits

import (
	"context"
	"fmt"
	"slices"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/rawbson"
	"github.com/execstore/mongostore/internal/storage/indexes"
	"github.com/execstore/mongostore/internal/storage/runformat"
)

// findUnstoredLimits returns a finding for each limit that runs wait for, but that no engine has stored. That happens if only the program
// that starts the runs declares the limit. Such runs have no due event or timer, so no other check notices them.
//
// If the indexes on tickets are missing, findUnstoredLimits checks only a sample of the waiting runs, and so can miss such a limit.
func (s *Set) findUnstoredLimits(ctx context.Context, stored map[string]string, now time.Time) (all []Finding, _ error) {
	runs, err := s.readOneWaiterPerLimit(ctx)
	if mongox.HasCode(err, mongox.CodeBadValue) { // the index is missing, because no engine with limits has called Setup
		const sampleSize = 100
		runs, err = s.readOldestTicketOfRuns(ctx, rawbson.Op("status", runformat.Waiting), indexes.Ascending("status", "_id"), sampleSize)
	}
	if err != nil && !mongox.HasCode(err, mongox.CodeBadValue) {
		return nil, fmt.Errorf("flow: check for runs that wait for an unknown limit: %w", err)
	}
	for _, run := range runs {
		name := rawbson.String(rawbson.LookupNested(run, "tickets", "limit"))
		first := rawbson.String(rawbson.LookupNested(run, "tickets", "first"))
		_, isStored := stored[name]
		isYoung := now.Sub(IssuedAt(first)) <= passOverdueAfter // an engine may be about to store the limit
		if name != "" && !isStored && !isYoung && !slices.ContainsFunc(all, func(f Finding) bool { return f.Report.Name == name }) {
			all = append(all, Finding{Kind: Unstored, IsProblem: true, Report: &Report{Name: name}, Run: rawbson.String(run.Lookup("_id"))})
		}
	}
	return all, nil
}

// readOneWaiterPerLimit returns one waiting run for each limit name in the index OldestTickets, with one query per name.
func (s *Set) readOneWaiterPerLimit(ctx context.Context) (runs []bson.Raw, _ error) {
	index := indexes.OldestTickets
	for name := ""; ; {
		docs, err := s.readOldestTicketOfRuns(ctx, rawbson.Op(index.PartialField, rawbson.Op("$gt", name)), index.Keys, 1)
		if len(docs) == 0 {
			return runs, err
		}
		runs = append(runs, docs[0])
		name = rawbson.String(rawbson.LookupNested(docs[0], "tickets", "limit"))
		if name == "" {
			return runs, nil
		}
	}
}

// readOldestTicketOfRuns returns the matching runs, each with only the limit name and the ID of its oldest waiting ticket. It fails with
// CodeBadValue if the index is missing.
func (s *Set) readOldestTicketOfRuns(ctx context.Context, filter, index bson.D, limit int64) ([]bson.Raw, error) {
	ctx, cancel := s.runStore.WithOpTimeout(ctx)
	defer cancel()
	opts := options.Find().SetHint(index).SetSort(index).SetLimit(limit).SetProjection(projectionOf("tickets.limit", "tickets.first"))
	return rawbson.FindAll(ctx, s.runStore.Executions().Collection, filter, opts)
}
